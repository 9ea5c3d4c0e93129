"""The verdict from the coordinator's accounts, over stops and resumes."""

import json
from typing import Any

import pytest

from gossamer.runtime.membership.persistence import dump, take_lineage
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.performance.costs import RunCosts, Tally, Workload
from gossamer.runtime.performance.goodput import Accounts, Effort
from gossamer.runtime.performance.verdict import Verdict, verdict_of

STEPS, BATCH = 100, 8


def session(
    stored: list[Any], first: int, last: int, sites: int = 2, gpus: str = "", **work: Any
) -> tuple[Verdict, list[Any]]:
    """Train in steps of a second and a byte; return the verdict and the stored accounts."""
    accounts = Accounts(range(0))
    accounts.load(stored)
    steps = last - first
    times = dict.fromkeys(("examples_s", "alive_s", "stepping_s", "bytes_sent"), steps)
    workload = Workload(
        unit="examples", planned=sites * STEPS * BATCH, step_examples=BATCH,
        planned_per_step=sites * BATCH, share_done=last / STEPS, **work,
    )  # fmt: skip
    tally = Tally(examples=steps * BATCH, shared_examples=steps * BATCH, **times)
    effort = Effort(
        process=f"from {first}", time_s=steps, useful_s=steps, settled_s=steps, rounds=last,
        round_s=1, tally=tally, workload=workload, first_step=first, step=last,
    )  # fmt: skip
    for site in range(sites):
        own = effort.model_copy(update={"gpu_id": gpus[site : site + 1]})
        accounts.note(site, own, 5000.0, is_founder=site < 2)
        accounts.end(site, "finished" if last == STEPS else "drained")
    verdict = verdict_of(accounts.costs(str, is_finished=last == STEPS))
    return verdict, json.loads(json.dumps(accounts.dump()))


def test_a_stop_and_a_resume_change_no_figure() -> None:
    stopped, stored = session([], 0, 30)
    assert stopped.lines()[0].startswith("trained so far: about 480 of 1,600 planned examples")
    assert (stopped.time_s, stopped.alone_s) == (30, 60)
    assert session(stored, 30, STEPS)[0] == session([], 0, STEPS)[0]


def test_an_undivided_batch_saves_no_time() -> None:
    verdict, _ = session([], 0, STEPS, surplus=2, can_divide=True)
    assert verdict.alone_s == verdict.time_s
    assert "for 50% of the examples" in verdict.lines()[-1]
    assert (verdict.cause, verdict.remedy) == ("undivided_batch", "Set train.global_batch=keep")


def test_sites_that_share_a_gpu_have_no_time_alone() -> None:
    own, shared = (session([], 0, STEPS, gpus=gpus)[0] for gpus in ("ab", "aa"))
    assert "gain: 2.0 times as fast, so the sites pay" in own.lines()
    assert "gain: unknown, as sites share a GPU" in shared.lines()
    assert shared.answer().endswith("alone is not measured, as sites share a GPU.")


def test_steps_that_were_unreported_or_repeated_count_once() -> None:
    _, stored = session([], 0, 30)
    assert [session(stored, first, STEPS)[0].trained for first in (20, 40)] == [1600, 1600]


def test_repeated_steps_are_named_at_the_end() -> None:
    stopped, stored = session([], 0, 30)
    verdict, _ = session(stored, 20, STEPS)
    assert (stopped.repeated, verdict.repeated) == (0, 2 * 10 * BATCH)
    assert "1,600 of 1,600 planned examples (and at least 160 repeated)," in verdict.lines()[0]
    assert session(stored, 30, STEPS)[0].repeated == 0


def test_examples_that_the_end_finds_missing_are_not_trained() -> None:
    assert session([], 0, STEPS, is_shared=True, missing=70)[0].trained == 1530


def test_the_plan_follows_another_number_of_sites_from_the_resume_on() -> None:
    _, stored = session([], 0, 30)
    for sites in (1, 3):
        verdict, _ = session(stored, 30, STEPS, sites)
        assert verdict.trained == verdict.planned == (2 * 30 + sites * 70) * BATCH


def test_without_earlier_tallies_the_times_count_from_the_resume() -> None:
    effort = {"process": "a", "time_s": 30, "useful_s": 30, "settled_s": 30, "rounds": 30}
    of_0_8 = {"effort": effort | {"round_s": 1}, "began_s": 0, "since_s": 0, "state": "drained"}
    for stored in ([], [[0, of_0_8], [1, of_0_8]]):
        verdict, _ = session(stored, 30, STEPS)
        assert verdict.lines()[1].startswith("time since the resume")
        assert (verdict.time_s, verdict.alone_s, verdict.bytes_sent) == (70, 140, 140)
        assert (verdict.trained, verdict.cause) == (1600, None)


def test_a_syncer_that_takes_a_workers_peer_id_leaves_both_pasts_in_the_verdict() -> None:
    before, stored = session([], 0, 30)
    effort = Effort(process="s", time_s=30, useful_s=0, settled_s=0, rounds=0, round_s=0)
    run = Membership(RunSpec(2, STEPS, SharedSettings(), 1), "run", now_s=0.0)
    run.accounts.load(stored)
    run.accounts.note(
        2, effort.model_copy(update={"tally": Tally(bytes_sent=7)}), 0, is_founder=True
    )
    for workers in (1, 3):
        saved = json.loads(json.dumps(dump(run)))
        run = Membership(RunSpec(workers, STEPS, SharedSettings(), 1), "run", now_s=0.0)
        take_lineage(run, saved, 0.0)
        after = verdict_of(run.accounts.costs(str, is_finished=False))
        assert after == before.model_copy(update={"bytes_sent": 60 + 7})


def test_a_site_that_has_made_room_for_the_syncer_counts_once_after_its_return() -> None:
    _, stored = session([], 0, 30)
    for workers, former_role in ((1, "worker"), (2, "syncer")):
        accounts = Accounts(range(workers, workers + 1))
        accounts.load(stored, {1: former_role})
        stored = accounts.dump()
    assert session(stored, 30, STEPS)[0] == session([], 0, STEPS)[0]


def test_an_added_site_keeps_its_account_when_the_plan_grows_past_it() -> None:
    _, stored = session([], 0, 30, sites=3)
    accounts = Accounts(range(3, 4))
    accounts.load(stored, {1: "syncer", 2: "worker"})
    assert [accounts.of(worker).useful_s for worker in range(3)] == [30, 0, 30]


def finished_after(*times_s: float) -> RunCosts:
    """Return the costs of sites that each take all steps in their own time, and then leave."""
    accounts = Accounts(range(0))
    workload = Workload(unit="batches", planned=len(times_s) * STEPS, share_done=1)
    for site, time_s in sorted(enumerate(times_s), key=lambda pair: pair[1]):
        tally = Tally(examples=STEPS, examples_s=time_s, alive_s=time_s, stepping_s=time_s)
        effort = Effort(
            process="a", time_s=time_s, useful_s=time_s, settled_s=time_s, rounds=STEPS,
            round_s=time_s / STEPS, tally=tally, workload=workload, step=STEPS,
        )  # fmt: skip
        accounts.note(site, effort, time_s, is_founder=True)
        accounts.end(site, "finished")
    return accounts.costs("site {}".format, is_finished=True)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_a_wait_for_the_first_weights_counts_whoever_reports_first(order: tuple[int, int]) -> None:
    accounts = Accounts(range(0))
    workload = Workload(unit="batches", planned=2 * STEPS, share_done=1)
    for steps in (1, STEPS):
        for site in order:  # site 1 fetches for 300 s from site 0, and then both train
            sums = dict.fromkeys(("examples", "examples_s", "alive_s", "stepping_s"), steps)
            tally = Tally(weights_wait_s=300 * site, first_weights_s=300 * site, **sums)
            effort = Effort(
                process="a", time_s=steps, useful_s=steps, settled_s=steps, rounds=steps,
                round_s=1, tally=tally, workload=workload, step=steps,
            )  # fmt: skip
            accounts.note(site, effort, 5000 + steps, is_founder=True)
    verdict = verdict_of(accounts.costs(str, is_finished=True))
    assert (verdict.time_s, verdict.alone_s, verdict.goodput) == (400, 200, 0.25)
    assert verdict.cause == "weight_transfers" and "(75% of" in verdict.cost


def test_a_wait_for_weights_at_the_end_is_not_blamed_on_the_seed() -> None:
    accounts = Accounts(range(0))
    workload = Workload(unit="batches", planned=2 * STEPS, share_done=1)
    for steps, waited_s in ((1, 0), (STEPS, 300)):
        time_s = steps + waited_s
        sums = dict.fromkeys(("examples", "examples_s", "stepping_s"), steps)
        effort = Effort(
            process="a", time_s=time_s, useful_s=steps, settled_s=steps, rounds=steps, round_s=1,
            tally=Tally(weights_wait_s=waited_s, alive_s=time_s, **sums), workload=workload,
            step=steps,
        )  # fmt: skip
        for site in range(2):
            accounts.note(site, effort, 5000 + time_s, is_founder=True)
    verdict = verdict_of(accounts.costs(str, is_finished=True))
    assert verdict.cause == "later_transfers" and "seed" not in verdict.remedy


@pytest.mark.parametrize(
    ("machines", "training_s", "wait_s", "alone_s"),
    [
        ("abab", 75, 66, 150),  # under a quota, of which merges take a quarter
        ("abab", 10, 0, 200),  # with spare cores
        ("aaaa", 25, 50, 100),  # both sites on one core
        ("abcd", 90, 66, 180),  # the syncers have machines of their own
    ],
)
def test_one_site_alone_has_the_cores_that_the_run_has_taken(
    machines: str, training_s: float, wait_s: float, alone_s: float
) -> None:
    accounts = Accounts(range(2, 4))
    workload = Workload(unit="batches", planned=2 * STEPS, share_done=1)
    sums = dict.fromkeys(("examples", "examples_s", "alive_s", "stepping_s"), STEPS)
    of_site = Tally(cpu_s=training_s + 10, training_cpu_s=training_s, core_wait_s=wait_s, **sums)
    for peer_id, tally in enumerate([of_site, of_site, Tally(cpu_s=15), Tally(cpu_s=15)]):
        effort = Effort(
            process="a", time_s=STEPS, useful_s=tally.stepping_s, settled_s=0, rounds=0, round_s=0,
            tally=tally, workload=workload if peer_id < 2 else None,
        )  # fmt: skip
        accounts.note(peer_id, effort, STEPS, is_founder=True)
    verdict = verdict_of(accounts.costs(str, is_finished=True, machines=dict(enumerate(machines))))
    assert verdict.alone_s == pytest.approx(alone_s)
    assert verdict.cause == ("shared_cores" if alone_s < 180 else None)


def test_the_slowest_of_several_slow_sites_is_named() -> None:
    verdict = verdict_of(finished_after(100, 300, 400, 350))
    assert f"site 2 has {100 / 400:.0%} of the fastest's speed" in verdict.cost


def test_a_site_that_finishes_early_is_not_absent() -> None:
    run = finished_after(100, 100, 400)
    assert [(site.time_s, site.away_s) for site in run.sites] == [(400, 0)] * 3
    assert verdict_of(run).cause == "slow_site"
