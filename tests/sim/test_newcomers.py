"""Learners that join a running Decoupled run and leave it: nobody waits, and no token is missed."""

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.comm.state import state_scalars
from gossamer.errors import ConfigError
from gossamer.methods import DecoupledDiLoCo, DiLoCo, LocalSGD
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.sim.boundaries import Boundaries
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, JoinAt, LeaveAt
from gossamer.sim.network.links import Network, WorkerLink
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses.accounts import AccountedDiLoCo
from harnesses.decoupled_cases import random_case, with_newcomers
from harnesses.decoupled_runs import while_training
from harnesses.toy_tasks import TinyMLP

H, M = 4, 4
BATCH = 16  # the task's
FIRST = M + 1  # place of the first newcomer, after the syncer
FAST = Network(bandwidth="10Gbit/s", latency=0.0, deadline="20s")


def run(
    faults: Faults, fragments: int = 4, **given: Any
) -> tuple[AccountedDiLoCo, SimulationResult]:
    """Train, and hold the run to its accounts; a step takes a second."""
    method = AccountedDiLoCo(inner_steps=H, fragments=fragments)
    given.setdefault("training", Training(learning_rate=0.02, rounds=12))
    given.setdefault("network", FAST)
    result = simulate(
        method=method, task=TinyMLP(), workers=M, faults=faults, timing=Timing(step_time=1.0),
        measure=Measure(every=0), **given,
    )  # fmt: skip
    method.accounts.check(result)
    return method, result


def longest_pause_s(method: AccountedDiLoCo) -> float:
    """Return the longest time between two merges."""
    times = sorted({share.at_s for share in method.accounts.shares})
    return max(after - before for before, after in pairwise(times))


FIVE_JOIN = (JoinAt(start=5.5), JoinAt(start=10.5, count=2), JoinAt(start=15.5, count=2))


@pytest.mark.extended
def test_five_join_and_three_leave_and_no_merge_waits_for_them() -> None:
    leaves = tuple(
        LeaveAt(worker=w, start=s) for w, s in ((1, 21.5), (FIRST, 25.5), (FIRST + 1, 29.5))
    )
    quiet, alone = run(Faults())
    method, result = run(Faults(joins=FIVE_JOIN, leaves=leaves))
    assert result.workers == (0, 2, 3, 7, 8, 9)
    # The last newcomers begin a round 3.5 s after the others, and have fewer merges to copy.
    assert result.summary["time_s"] == pytest.approx(alone.summary["time_s"] + 3.5, abs=0.1)
    assert {e["donor"] for e in result.history if e["kind"] == "joined"} == {M}  # the syncer
    assert while_training(result) == pytest.approx(1.0, abs=0.02)  # but for those copies
    # A last merge takes all fragments, so the next that is due has to wait for a new step.
    assert longest_pause_s(method) <= longest_pause_s(quiet) + 1 + 1e-3
    # A newcomer begins with the round under way, and who leaves ends with a round of its own.
    rounds = {0: 12, 1: 6, 2: 12, 3: 12, 5: 6 - 1, 6: 7 - 2, 7: 12 - 2, 8: 12 - 3, 9: 12 - 3}
    assert result.summary["samples"] == sum(rounds.values()) * H * BATCH
    assert {share.learner for share in method.accounts.shares} == set(rounds)
    assert result.summary["lost"] == []
    ended = {e["worker"]: e["reason"] for e in result.history if e["kind"] == "lost"}
    assert set(ended) == {1, 5, 6}
    for worker, count in {1: 6, 5: 6, 6: 7}.items():
        assert "shut down" in ended[worker] and f"after {count} rounds" in ended[worker]


@pytest.mark.extended
def test_a_newcomer_replays_what_was_merged_while_its_state_was_on_the_way() -> None:
    """Its line takes three cycles for the state; all fragments are merged meanwhile."""
    thin = Network(
        bandwidth="10Gbit/s", deadline="60s", workers=(WorkerLink(worker=FIRST, bandwidth=300.0),)
    )
    method, result = run(Faults(joins=(JoinAt(start=5.5),)), network=thin)
    (joined,) = [event for event in result.history if event["kind"] == "joined"]
    assert joined["time_s"] > (joined["round"] + 1) * H
    first = {s.fragment: s for s in reversed(method.accounts.shares) if s.learner == FIRST}
    assert len(first) == 4
    assert min(share.base for share in first.values()) > joined["round"] * H


@pytest.mark.extended
def test_a_run_ends_with_the_tokens_of_all_however_many_there_are() -> None:
    tokens = M * 48 * BATCH
    training = Training(learning_rate=0.02, rounds=12, tokens=tokens)
    _, alone = run(Faults(), fragments=2, training=training)
    _, helped = run(Faults(joins=(JoinAt(start=23.5, count=M),)), fragments=2, training=training)
    assert alone.summary["time_s"] == pytest.approx(48, abs=2)
    assert helped.summary["time_s"] == pytest.approx(24 + 12, abs=3)
    for result in (alone, helped):  # who has not heard of the end does a step or two more
        assert tokens <= result.summary["samples"] <= tokens + 2 * len(result.workers) * BATCH


@pytest.mark.extended
def test_one_planned_learner_and_a_faster_newcomer_are_both_in_the_merges() -> None:
    method = AccountedDiLoCo(inner_steps=H, grace=0.0)
    simulate(
        method=method, task=TinyMLP(), workers=1, rounds=24, network=FAST,
        faults=Faults(joins=(JoinAt(start=5.5),)), measure=Measure(every=0),
        timing=Timing(step_time=1.0, speeds=(0.7,)),
    )  # fmt: skip
    merged = [share.learner for share in method.accounts.shares if share.at_s > 3 * H]
    assert merged.count(0) > len(merged) / 3 and 2 in merged


@pytest.mark.extended
def test_a_newcomer_that_crashes_comes_back_to_its_place() -> None:
    crash = CrashAt(worker=FIRST, start=15.5, return_after=3.0)
    method, result = run(Faults(joins=(JoinAt(start=5.5),), crashes=(crash,)))
    assert [life.learner for life in method.accounts.lives].count(FIRST) == 2
    assert result.workers == (0, 1, 2, 3, FIRST)


def test_a_run_with_newcomers_can_be_saved(tmp_path: Path) -> None:
    """Beside syncers it goes on from each checkpoint in a new world."""
    joins, leaves = (JoinAt(start=5.5), JoinAt(start=25.5)), (LeaveAt(worker=1, start=29.5),)
    result = simulate(
        method=DecoupledDiLoCo(inner_steps=H), task=TinyMLP(), workers=M, rounds=12, network=FAST,
        timing=Timing(step_time=1.0), faults=Faults(joins=joins, leaves=leaves),
        measure=Measure(every=0), checkpoint_every=4, checkpoint_dir=tmp_path,
    )  # fmt: skip
    assert result.workers == (0, 2, 3, FIRST, FIRST + 1)
    assert result.summary["samples"] == (3 * 12 + 8 + (12 - 1) + (12 - 6)) * H * BATCH


@pytest.mark.extended
@settings(max_examples=3)
@given(seed=st.integers(0, 2**32))
def test_every_token_is_accounted_for_whoever_comes_and_goes(seed: int) -> None:
    with_newcomers(random_case(seed)).run()


@pytest.mark.extended
def test_replacements_do_not_grow_the_syncers_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, keep = [], Boundaries.keep

    async def measured(self: Boundaries, ctx: Any, state: Any) -> None:
        sizes.append(repr(state_scalars(state)).count(","))
        await keep(self, ctx, state)

    monkeypatch.setattr(Boundaries, "keep", measured)
    back = {"return_after": 0.5, "loses_disk": True}
    crashes = [CrashAt(worker=(1, 2, FIRST)[n % 3], start=10.3 + 4 * n, **back) for n in range(30)]
    faults = Faults(joins=[JoinAt(start=0.5)], crashes=crashes)
    run(faults, fragments=2, training=Training(learning_rate=0.02, rounds=34))
    assert max(sizes) == max(sizes[: len(sizes) // 3])


@pytest.mark.extended
def test_a_retired_learner_no_longer_lowers_goodput() -> None:
    faults = Faults(crashes=[CrashAt(worker=1, start=4.5)])
    _, retired = run(faults, fragments=2, founding=FoundingSettings(retire_after=10))
    assert run(faults, fragments=2)[1].summary["goodput"] < 0.85 < retired.summary["goodput"]


def test_other_methods_keep_their_number_of_workers() -> None:
    given: dict[str, Any] = {"method": DiLoCo(inner_steps=2), "task": TinyMLP(), "workers": 2}
    with pytest.raises(ConfigError, match=r"faults\.joins: a run with local_sgd cannot grow"):
        simulate(**given | {"method": LocalSGD()}, faults=Faults(joins=(JoinAt(start=1.0),)))
    with pytest.raises(ConfigError, match=r"train\.tokens: diloco ends after rounds"):
        simulate(**given, training=Training(tokens=1000))


@pytest.mark.extended
@pytest.mark.parametrize("away_s", [5.0, None])
def test_tokens_end_a_run_with_a_syncer_at_each_site_though_one_dies(away_s: float | None) -> None:
    result = simulate(
        method=DecoupledDiLoCo(inner_steps=H, syncers=2, syncers_divide="learners"),
        task=TinyMLP(),
        workers=2,
        rounds=4,
        training=Training(tokens=48 * BATCH),
        timing=Timing(step_time=1.0, speeds=(1, 0.5)),
        faults=Faults(crashes=(CrashAt(worker=2, start=10.5, return_after=away_s),)),
    )
    assert 48 <= result.summary["samples"] / BATCH <= 48 + 2 * 2
    assert result.summary["goodput"] >= 0.85


def test_tokens_are_counted_while_a_syncer_waits_for_an_answer() -> None:
    """One pull in ten is lost, or its answer, and the only learner trains on for a deadline."""
    tokens = 48 * BATCH
    result = simulate(
        method=DecoupledDiLoCo(inner_steps=H), task=TinyMLP(), workers=1,
        training=Training(learning_rate=0.02, rounds=12, tokens=tokens),
        network=FAST.model_copy(update={"failure_probability": 0.1}),
        timing=Timing(step_time=1.0), measure=Measure(every=0),
    )  # fmt: skip
    assert tokens <= result.summary["samples"] <= tokens + 4 * BATCH
