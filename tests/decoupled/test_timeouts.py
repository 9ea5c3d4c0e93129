"""For each rule by which a merge waits or stops waiting, a run that goes wrong without it."""

import logging

import pytest

from gossamer.methods import DecoupledDiLoCo
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Hang, Outage
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.training.settings import Training
from harnesses.decoupled_runs import QUIET
from harnesses.slow_sites import H, Link, run_sites
from harnesses.toy_tasks import Quadratic

FAST, FAR = Link(), Link(latency_s=1.2)
FREQUENT = {"merge_every": "auto", "outer": "auto"}
SYNCER = 2

# ----------------------------------------------------------------------- the others are not held up


def test_a_lost_answer_delays_its_merge_little_and_the_log_says_why(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.INFO, "gossamer"):
        outcome = run_sites([FAST, FAST], rounds=6, lost_answers=[1])
    assert max(outcome.merges[0]) < 3 * H
    assert f"step {2 * H}, closed: worker 1 has not begun its answer in time" in caplog.text


def test_merges_go_on_after_one_without_a_quorum() -> None:
    both = {"quorum": 2, "waits": False}
    outcome = run_sites([FAST, FAST], rounds=10, lost_answers=[1], method=both)
    assert sum(outcome.merges[0]) == sum(outcome.merges[1]) == 10 * H


def test_a_last_merge_is_repeated_although_nobody_trains() -> None:
    """The reports of waiting learners are all that lets the syncer's time pass."""
    assert sum(run_sites([FAST, FAST], rounds=3, lost_answers=[2]).merges[1]) == 3 * H


def test_merges_stay_frequent_while_a_site_is_frozen() -> None:
    frozen = Hang(worker=1, start=10, duration=50)
    outcome = run_sites([FAST, FAST], rounds=8, method=FREQUENT, hangs=[frozen])
    assert max(outcome.merges[0]) <= 1.5 * H


def test_a_frozen_site_with_long_steps_is_not_awaited_for_three_of_them() -> None:
    frozen = Hang(worker=1, start=25, duration=70)
    outcome = run_sites([FAST, FAST], timing={"speeds": (1, 0.05)}, hangs=[frozen])
    assert max(outcome.merges[0]) < 4 * H


@pytest.mark.extended
def test_a_hopeless_link_is_awaited_once_for_all_fragments() -> None:
    outcome = run_sites([FAST, Link(8, 8)], rounds=12, fragments=4, method=FREQUENT)
    undisturbed = 4 * 12 * H / 3
    assert len(outcome.merges[0]) > 0.6 * undisturbed


def test_a_link_that_has_delivered_before_is_awaited_for_four_rounds_at_most() -> None:
    assert len(run_sites([FAST, Link(2.2, 4)], rounds=20).merges[0]) > 20 / 2


def test_a_pause_with_data_weights_does_not_lengthen_later_timeouts() -> None:
    frozen = Hang(worker=1, start=10, duration=60)
    outcome = run_sites([FAST, FAST], data_weights=(1, 1), hangs=[frozen], lost_answers=[1, 2])
    assert sum(outcome.merges[0]) > 12 * H  # it has done more than its half


# ----------------------------------------------------------------------------- no work is left out


def test_a_site_that_is_half_as_fast_loses_nothing() -> None:
    assert sum(run_sites([FAST, FAST], rounds=12, timing={"speeds": (1, 0.5)}).merges[1]) == 12 * H


def test_a_link_that_takes_rounds_in_each_direction_loses_nothing() -> None:
    assert sum(run_sites([FAST, Link(1.5, 1.5)], rounds=12).merges[1]) == 12 * H


def test_the_slower_of_two_overloaded_links_loses_nothing() -> None:
    assert sum(run_sites([Link(up=3), Link(up=7)], rounds=16).merges[1]) == 16 * H


def test_timeouts_grow_until_slow_updates_arrive() -> None:
    assert sum(run_sites([Link(down=4)] * 2, rounds=20).merges[1]) == 20 * H


@pytest.mark.extended
def test_a_syncers_own_site_does_not_set_the_pace_for_the_others() -> None:
    at_sites = {"syncers": 2, "syncers_divide": "learners"}
    outcome = run_sites([FAST, FAST, Link(3, 3), Link(3, 3)], rounds=16, method=at_sites)
    assert sum(outcome.merges[1]) == 16 * H


def test_a_far_site_keeps_the_work_of_a_syncers_outage() -> None:
    outage = Outage(worker=SYNCER, start=11.5, duration=5 * H)
    assert sum(run_sites([FAST, FAR], rounds=9, outages=[outage]).merges[1]) == 9 * H


def test_a_far_site_keeps_the_work_of_a_syncers_restart() -> None:
    crash = CrashAt(worker=SYNCER, start=11.5, return_after=5 * H)
    assert sum(run_sites([FAST, FAR], rounds=9, crashes=[crash]).merges[1]) == 9 * H


def test_a_stall_under_a_second_loses_nothing_however_short_the_steps() -> None:
    stall = Hang(worker=1, start=0.22, duration=0.7)
    outcome = run_sites(
        [Link(1e-4, 1e-4)] * 2, rounds=16, timing={"step_time": 0.01}, hangs=[stall]
    )
    assert outcome.lost_s == 0


def test_a_site_with_a_data_weight_is_awaited_however_long_its_steps() -> None:
    outcome = run_sites([FAST, FAST], timing={"speeds": (1, 0.025)}, data_weights=(1, 1))
    assert outcome.merges[1] and outcome.lost_s == 0


def test_a_straggler_that_answers_within_a_round_is_merged_again() -> None:
    outcome = run_sites([FAST, Link(up=0.4)], rounds=24, lost_answers=[1, 2, 3, 4])
    assert sum(outcome.merges[1]) > 24 * H / 3


def test_a_straggler_receives_the_model_while_it_trains() -> None:
    outcome = run_sites([FAST, Link(3, 3)], rounds=20)
    assert any(0 < version < 10 * H for version in outcome.versions[1])


@pytest.mark.extended
def test_answers_on_overloaded_links_wait_for_enough_fresh_steps_to_converge() -> None:
    """On stale steps alone the outer momentum overshoots."""
    result = simulate(
        method=DecoupledDiLoCo(inner_steps=H, fragments=1),
        task=Quadratic(num_workers=2, noise=0, heterogeneity=0),
        workers=2,
        rounds=40,
        training=Training(
            optimizer="sgd", learning_rate=0.3, schedule="constant", clip_norm=0, weight_decay=0
        ),
        network=Network(bandwidth=1e6, latency=0, deadline=1000),
        timing=Timing(step_time=1.0, parameters=10**6),
        measure=QUIET,
    )
    assert result.summary["eval_loss"] < 1e-4
