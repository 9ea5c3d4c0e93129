"""What failures cost: processes are killed and stopped at named points of a round.

Runs have far more rounds than a test looks at, and are ended when it has seen enough. Boundaries
tell a digest of parameters and method state, so that who agrees with whom is seen at every round.
"""

from collections.abc import Callable, Iterable
from typing import Any

import pytest
import torch

from gossamer.cli.rollback import rollback
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.runtime.membership.protocol import LEAD_ROUNDS
from gossamer.runtime.transfer.donor import digest
from gossamer.sim.simulate import simulate
from harnesses.processes import Cluster, Process
from harnesses.tiers import scheduled

pytestmark = pytest.mark.extended

DEADLINE_S = 60.0  # nobody is lost because the machine is busy
ENDLESS = 100_000
RUN: dict[str, Any] = {
    "hyperparameters": {"inner_steps": 4},
    "rounds": ENDLESS,
    "step_time_s": 0.03,
    "deadline_s": DEADLINE_S,
    "checkpoint_every": 0,
}

AT_ONCE = {**RUN, "deadline_s": 3600.0}  # a process that waits for its deadline fails the test

Start = Callable[..., Cluster]


def newest_round(process: Process) -> int:
    return max((event["round"] for event in process.find("boundary")), default=-1)


def check_goes_on(processes: Iterable[Process], after_round: int) -> None:
    """All of them finish the round that the failure fell into, and another."""
    for process in processes:
        process.wait("boundary", round=after_round + 1)
        process.wait("boundary", round=after_round + 2)


def check_joins(run: Cluster, worker: int) -> int:
    """It goes on from what its donor had; returns the round."""
    joiner = run.workers[worker]
    joined = joiner.wait("joined")
    donor, round_index = run.workers[joined["donor"]], joined["round"]
    given = donor.wait("boundary", round=round_index)
    assert joined["digest"] == given["digest"]
    position = ("steps", "learning_rate")
    mine = joiner.find("position", round=round_index)[0]
    theirs = donor.find("position", round=round_index)[0]
    assert [mine[name] for name in position] == [theirs[name] for name in position]
    joiner.wait("boundary", round=round_index + 2)
    return int(round_index)


def check_agreement(processes: Iterable[Process], first: int, last: int) -> None:
    """They have equal states at these boundaries."""
    processes = list(processes)
    for round_index in range(first, last + 1):
        digests = {p.wait("boundary", round=round_index)["digest"] for p in processes}
        assert len(digests) == 1, round_index


def repeats(boundary: dict[str, Any]) -> int:
    return int(boundary["records"].get("retries", {"count": 0})["count"])


def lost_exchanges(processes: Iterable[Process]) -> float:
    newest = [process.find("boundary")[-1]["records"] for process in processes]
    return sum(records.get("failed_exchanges", {"count": 0})["count"] for records in newest)


KILLS = [
    ("diloco", 3, "received:outer"),
    ("LocalM1M2", 4, "send:mix2"),
    *scheduled(
        ("diloco", 3, "saving"),
        ("GlobalM1LocalM2", 4, "sending:mix1"),
        ("gasloc", 4, "training"),
        ("diloco", 3, "send:outer"),
        ("diloco", 3, "sending:outer"),
        ("LocalM1M2", 4, "training"),
        ("LocalM1M2", 4, "sending:mix1"),
        ("LocalM1M2", 4, "sending:mix2"),
        ("LocalM1M2", 4, "received:mix2"),
        ("LocalM1M2", 4, "saving"),
        ("GlobalM1LocalM2", 4, "received:mix1"),
        ("gasloc", 4, "sending:mix"),
    ),
]


@pytest.mark.standard
@pytest.mark.parametrize(("method", "num_workers", "point"), KILLS)
def test_a_worker_that_is_killed_costs_the_others_next_to_nothing_and_comes_back(
    cluster: Start, method: str, num_workers: int, point: str
) -> None:
    saves = {"checkpoint_every": 1, "saves": True} if point == "saving" else {}
    run = cluster(**{**AT_ONCE, "method": method, "workers": num_workers, **saves})
    victim, died_in = 1, 2
    run.start_all({victim: [(point, died_in)]})
    run.workers[victim].wait("held", point=point)
    others = run.others(victim)
    run.workers[victim].kill()
    check_goes_on(others, died_in)
    assert run.coordinator.wait("lost", worker=victim)["cause"] == "crash"

    run.start(victim)
    back_in = check_joins(run, victim)
    if method == "diloco":
        check_agreement(others, 1, died_in + 2)
        check_agreement(run.workers.values(), back_in, back_in + 2)
        run.coordinator.wait("entry", worker=victim, start="donor", round=back_in)
        offered = {e["round"] for e in run.coordinator.find("entry", worker=victim, start="donor")}
        for process in others:
            of_kill = repeats(process.wait("boundary", round=min(offered)))
            assert of_kill <= LEAD_ROUNDS + 1
            # A round that its donors have passed is offered in vain, and was planned with it too.
            in_vain = len(offered - {back_in})
            assert repeats(process.find("boundary")[-1]) <= (1 + in_vain) * (LEAD_ROUNDS + 1)
    else:
        # Rounds that were planned with it cost its partner's exchanges: two mixes in each, until
        # the news has come; a round may have begun on the way.
        assert lost_exchanges(others) <= 2 * (LEAD_ROUNDS + 2)


@pytest.mark.parametrize("policy", ["donor", "keep", *scheduled("reset")])
def test_a_worker_that_comes_back_has_the_moments_that_were_asked_for(
    cluster: Start, policy: str
) -> None:
    """The donor's, those of its own last checkpoint, or none."""
    options = {**RUN, "rejoin_moments": policy, "checkpoint_every": 1, "saves": True}
    run = cluster(**options, method="diloco", workers=2)
    run.start_all({1: [("training", 3)]})
    run.workers[1].wait("held")
    (own,) = run.workers[1].find("position", round=3)
    run.workers[1].kill()
    run.start(1)
    back_in = check_joins(run, 1)
    mine = run.workers[1].find("position", round=back_in)[0]["moments"]
    donors = run.workers[0].find("position", round=back_in)[0]["moments"]
    assert mine == {"donor": donors, "keep": own["moments"], "reset": digest([])}[policy]
    assert len({donors, own["moments"], digest([])}) == 3


def test_a_run_that_was_killed_goes_on_with_fewer_workers(cluster: Start) -> None:
    """What the third had is left behind; the two agree, and go on where they were."""
    options = {**RUN, "rounds": 7, "step_time_s": 0.0, "checkpoint_every": 1, "saves": True}
    run = cluster(**options, method="diloco", workers=3)
    run.start_all({worker: [("training", 4)] for worker in range(3)})
    for process in run.workers.values():
        process.wait("held")
    saved = run.workers[0].wait("boundary", round=4)["digest"]
    for process in (*run.workers.values(), run.coordinator):
        process.kill()
    run_id = WorkerCheckpoints(run.folder / "worker-000").offer().run_id
    (run.folder / "run.sqlite").rename(run.folder / "old.sqlite")
    for file in run.folder.glob("run.sqlite-*"):
        file.unlink()
    fewer = run.with_workers(2, run_id=run_id)
    fewer.start_all()
    for process in fewer.workers.values():
        assert process.wait("boundary", round=4)["digest"] == saved
    ends = fewer.finish()
    assert len({end["summary"]["digest"] for end in ends.values()}) == 1
    assert all(end["summary"]["rounds_completed"] == 7 for end in ends.values())


def test_a_run_goes_on_from_what_the_last_survivor_had(cluster: Start) -> None:
    """The others, lost long before, are more: their checkpoints are no reason to go back."""
    run = cluster(**{**RUN, "checkpoint_every": 1, "saves": True}, method="diloco", workers=3)
    run.start_all({worker: [("training", 3)] for worker in (1, 2)})
    survivor = run.workers[0]
    for process in run.others(0):
        process.wait("held")
        process.kill()
    survivor.wait("boundary", round=12)
    for process in (survivor, run.coordinator):
        process.kill()
    had = newest_round(survivor)
    run.start_coordinator()
    run.start_all()
    for worker in (1, 2):
        assert run.workers[worker].wait("joined")["round"] >= had
    assert run.workers[0].find("boundary")[0]["round"] >= had - 1  # it was told before it was saved
    check_joins(run, 1)
    assert WorkerCheckpoints(run.folder / "worker-000").numbers()[-1] > had


def test_a_run_does_not_go_back_to_what_a_worker_had_before_the_others_went_on_without_it(
    cluster: Start,
) -> None:
    """Worker 2 trains on alone; the others begin again without it, and it is there at the end."""
    run = cluster(**{**RUN, "checkpoint_every": 1, "saves": True}, method="diloco", workers=3)
    run.start_all({worker: [("training", 3)] for worker in (0, 1)})
    for process in run.others(2):
        process.wait("held")
        process.kill()
    run.workers[2].wait("boundary", round=12)
    for process in (run.workers[2], run.coordinator):
        process.kill()

    run.job_options["coordinator_settings"] = {"min_workers": 2, "start_timeout": 0.0}
    run.start_coordinator()
    for worker in (0, 1):
        run.start(worker, hold=[("training", 6)])
    run.coordinator.wait_until("the note", lambda it: "--to 3`" in str(it.find("waiting")))
    rollback(run.address, to=3)
    for process in run.others(2):
        process.wait("held")
        assert process.find("boundary")[0]["round"] == 3
    had = run.workers[0].wait("boundary", round=6)["digest"]
    for process in (*run.others(2), run.coordinator):
        process.kill()

    del run.job_options["coordinator_settings"]
    run.start_coordinator()
    run.start_all()
    for process in run.others(2):
        first = process.wait("boundary")
        assert (first["round"], first["digest"]) == (6, had)
    back_in = check_joins(run, 2)
    check_agreement(run.workers.values(), back_in, back_in + 2)


def test_a_worker_that_is_back_at_once_does_not_hold_up_the_rounds_planned_with_it(
    cluster: Start,
) -> None:
    run = cluster(**AT_ONCE, method="diloco", workers=3)
    run.start_all({worker: [("training", 2)] for worker in range(3)})
    for process in run.workers.values():
        process.wait("held")
    others = run.others(1)
    run.workers[1].kill()
    run.start(1)
    run.coordinator.wait("entry", worker=1, start="donor")
    for process in others:
        process.go()
    check_goes_on(others, 2)
    back_in = check_joins(run, 1)
    check_agreement(others, 1, back_in)


def test_a_worker_that_misses_a_vote_and_is_left_behind_gives_up_its_place_and_comes_back(
    cluster: Start,
) -> None:
    """Worker 2's ballot never reaches worker 1, who cannot know that the others have agreed."""
    run = cluster(**AT_ONCE, method="diloco", workers=3)
    ballot = {"kind": "outer", "phase": 2, "round_index": 2, "receiver": 1}
    for worker in range(3):
        run.start(worker, **({"mute": ballot} if worker == 2 else {}))
    run.workers[1].wait("out_of_sync")
    assert newest_round(run.workers[1]) == 2
    assert run.coordinator.wait("lost", worker=1)["cause"] == "out_of_sync"
    check_goes_on(run.others(1), 3)
    back_in = check_joins(run, 1)
    check_agreement(run.workers.values(), back_in, back_in + 2)


def test_a_donor_that_has_passed_the_joiners_round_already_says_so_at_once(cluster: Start) -> None:
    """News is late: the coordinator has not heard how far they are, and lets one in at a round that
    they do already. They would wait for it there, and it for them. The members of their round
    change, of which one may hear in the middle of a vote: it is left behind, and comes back too.
    """
    run = cluster(**AT_ONCE, method="diloco", workers=3)
    run.start_all({1: [("training", 6)]}, quiet=True)
    run.workers[1].wait("held")  # not in a vote, of which one of the others might have heard alone
    run.workers[1].kill()
    others = run.others(1)
    run.start(1)
    run.coordinator.wait("entry", worker=1, start="donor")
    for process in others:
        process.go()
    died_in = max(newest_round(p) for p in others)
    for process in others:
        process.wait_until("later round", lambda p: newest_round(p) > died_in)
    check_joins(run, 1)
    first = max(newest_round(p) for p in run.workers.values()) + 1
    check_agreement(run.workers.values(), first, first + 2)


@pytest.mark.scheduled
def test_two_workers_that_are_killed_at_once_come_back(cluster: Start) -> None:
    run = cluster(**AT_ONCE, method="diloco", workers=4)
    run.start_all({worker: [("sending:outer", 2)] for worker in (1, 3)})
    for worker in (1, 3):
        run.workers[worker].wait("held")
    others = run.others(1, 3)
    for worker in (1, 3):
        run.workers[worker].kill()
    check_goes_on(others, 2)
    for worker in (1, 3):
        run.start(worker)
    back_in = max(check_joins(run, worker) for worker in (1, 3))
    check_agreement(others, 1, back_in)
    check_agreement(run.workers.values(), back_in, back_in + 2)


def test_a_worker_that_stands_still_for_longer_than_the_deadline_costs_gossip_few_exchanges(
    cluster: Start,
) -> None:
    run = cluster(**{**RUN, "deadline_s": 3.0}, method="LocalM1M2", workers=4)
    run.start_all({1: [("training", 3)]})
    victim = run.workers[1]
    victim.wait("held")
    victim.stop()
    others = run.others(1)
    stopped_in = newest_round(victim)
    check_goes_on(others, stopped_in)
    assert run.coordinator.wait("lost", worker=1)["cause"] == "hang"

    victim.go()
    victim.resume()
    victim.wait("out_of_sync")
    assert check_joins(run, 1) > stopped_in
    # two mixes a round, until the news has come; a round may have begun on the way
    assert lost_exchanges(others) <= 2 * (LEAD_ROUNDS + 2)


@pytest.mark.parametrize(
    ("method", "workers"),
    [("GlobalM1LocalM2", 2), *scheduled(("GlobalM1LocalM2", 4), ("diloco", 4), ("LocalM1M2", 4))],
)
def test_a_worker_that_stands_still_for_a_moment_delays_the_others_and_no_more(
    cluster: Start, method: str, workers: int
) -> None:
    run = cluster(**RUN, method=method, workers=workers)
    run.start_all()
    victim = run.workers[1]
    for turn in range(3):
        victim.wait("boundary", round=newest_round(victim) + 1 + turn % 2)
        victim.stop_for(0.4)
    last = newest_round(victim) + 2
    for process in run.workers.values():
        records = process.wait("boundary", round=last)
        assert records["failed_transfers"] == 0
        assert not set(records["records"]) & {"failed_exchanges", "left_out", "retries"}
        assert not process.find("lost") and not process.find("out_of_sync")
    assert not run.coordinator.find("lost")


def lose_coordinator(run: Cluster) -> None:
    """Kill it, and delete its file."""
    run.coordinator.kill()
    for file in run.folder.glob("run.sqlite*"):
        file.unlink()


def test_a_worker_that_comes_before_those_who_train_joins_their_run(cluster: Start) -> None:
    """The coordinator has lost its file, and hears of a newcomer first: it is told another run."""
    run = cluster(**RUN, method="diloco", workers=2)
    run.start_all()
    trains = run.workers[0]
    trains.wait("boundary", round=2)
    run.workers[1].kill()
    trains.stop()
    lose_coordinator(run)
    run.start_coordinator()
    run.start(1)
    run.coordinator.wait("entry", worker=1, start="wait")
    trains.resume()
    run.coordinator.wait("restored", worker=0)
    back_in = check_joins(run, 1)
    assert back_in > 2
    check_agreement(run.workers.values(), back_in, back_in + 2)


def test_workers_that_wait_for_the_start_join_again_where_the_coordinator_was_lost(
    cluster: Start,
) -> None:
    run = cluster(**RUN, method="diloco", workers=2)
    run.start(0)
    run.coordinator.wait("entry", worker=0, start="wait")
    lose_coordinator(run)
    run.start_coordinator()
    run.start(1)
    check_agreement(run.workers.values(), 0, 2)


@pytest.mark.standard
@pytest.mark.parametrize(("method", "training"), [("diloco", 2), *scheduled(("LocalM1M2", 3))])
def test_a_coordinator_that_has_lost_its_file_takes_over_the_run_of_those_who_train(
    cluster: Start, method: str, training: int
) -> None:
    few = {"min_workers": training, "start_timeout": 0.0}
    run = cluster(**RUN, method=method, workers=training + 1, coordinator_settings=few)
    for worker in range(training):
        run.start(worker)
    run.workers[0].wait("boundary", round=2)
    lose_coordinator(run)
    run.start_coordinator()
    run.coordinator.wait("restored")
    died_in = max(newest_round(p) for p in run.workers.values())
    run.start(training)
    back_in = check_joins(run, training)
    assert back_in > died_in
    for process in run.workers.values():
        done = process.wait("boundary", round=back_in + 2)
        assert done["failed_transfers"] == 0
        assert not process.find("out_of_sync") and not process.find("error")
    if method == "diloco":
        check_agreement(run.workers.values(), back_in, back_in + 2)


def test_a_worker_that_dies_while_the_coordinator_is_away_is_missed_on_its_return(
    cluster: Start,
) -> None:
    run = cluster(**{**RUN, "deadline_s": 3.0, "step_time_s": 0.1}, method="LocalM1M2", workers=2)
    run.start_all()
    run.workers[0].wait("boundary", round=2)
    run.coordinator.kill()
    run.workers[1].kill()
    others = run.others(1)
    died_in = max(newest_round(p) for p in others)
    for process in others:
        process.wait("boundary", round=died_in + 2)  # its partner waits in vain, and goes on
    run.start_coordinator()
    run.coordinator.wait("lost", worker=1)
    run.start(1)
    check_joins(run, 1)


def test_a_worker_that_waits_for_a_coordinator_which_is_gone_for_good_says_so(
    cluster: Start,
) -> None:
    alone = {"min_workers": 1, "start_timeout": 0.0}
    run = cluster(**RUN, method="diloco", workers=2, coordinator_settings=alone)
    run.start(0, hold=[("training", 1)])
    run.workers[0].wait("held")
    run.start(1, away_patience_s=0.5)
    run.coordinator.wait("entry", worker=1, start="donor")  # the donor will give nothing
    run.coordinator.kill()
    error = run.workers[1].wait("error")
    assert error["type"] == "RunFailed"
    assert "start the coordinator again" in error["message"]


def test_a_worker_that_trains_needs_no_coordinator_however_long_it_is_away(
    cluster: Start,
) -> None:
    run = cluster(**{**RUN, "rounds": 4}, method="diloco", workers=1)
    run.start(0, hold=[("training", 1)], away_patience_s=0.5)
    run.workers[0].wait("held")
    run.coordinator.kill()
    run.workers[0].nothing_for("error", 2.5)
    run.workers[0].go()
    assert run.workers[0].wait("end")["summary"]["rounds_completed"] == 4


@pytest.mark.parametrize("loses_store", [True, *scheduled(False)])
def test_a_coordinator_that_restarts_hears_of_those_who_have_finished_meanwhile(
    cluster: Start, loses_store: bool
) -> None:
    run = cluster(**{**RUN, "rounds": 4}, method="diloco", workers=2)
    run.start_all({worker: [("training", 3)] for worker in range(2)})
    for process in run.workers.values():
        process.wait("held")
    if loses_store:
        lose_coordinator(run)
    else:
        run.coordinator.kill()
    for process in run.workers.values():
        process.go()
    for process in run.workers.values():
        process.wait_until("warning", lambda it: "has finished" in it.tail())
    run.start_coordinator()
    run.finish()
    assert run.coordinator.wait("end")["status"]["phase"] == "ended"
    assert not run.coordinator.find("lost")


def test_more_workers_than_donors_join_at_once(cluster: Start) -> None:
    """How they are spread over the donors: `test_membership.py`."""
    few = {"min_workers": 1, "start_timeout": 0.0, "joiners_per_donor": 1}
    run = cluster(**AT_ONCE, method="diloco", workers=3, coordinator_settings=few)
    run.start(0)
    run.workers[0].wait("boundary", round=1)
    joiners = [run.start(worker) for worker in (1, 2)]
    back_in = max(check_joins(run, worker) for worker in (1, 2))
    check_agreement(run.workers.values(), back_in, back_in + 2)
    joined = [process.wait("joined") for process in joiners]
    assert len({(event["donor"], event["round"]) for event in joined}) == 2


def test_a_joiner_whose_donor_dies_in_the_middle_of_the_transfer_gets_another(
    cluster: Start,
) -> None:
    run = cluster(**RUN, method="diloco", workers=3)
    holds = {worker: [("sending:join", None)] for worker in (0, 2)}
    run.start_all({**holds, 1: [("training", 2)]})
    run.workers[1].wait("held")
    run.workers[1].kill()
    others = run.others(1)
    joiner = run.start(1)
    entry = run.coordinator.wait("entry", worker=1, start="donor")
    donor = run.workers[entry["donor"]]
    donor.wait("held", point="sending:join")
    donor.kill()
    second = run.coordinator.wait("entry", worker=1, start="donor", attempt=entry["attempt"] + 1)
    assert second["donor"] != entry["donor"]
    run.workers[second["donor"]].wait("held", point="sending:join")
    run.workers[second["donor"]].go()
    back_in = check_joins(run, 1)
    alive = [process for process in (*others, joiner) if process is not donor]
    check_agreement(alive, back_in, back_in + 2)


def test_a_joiner_that_has_its_state_goes_on_from_it_where_its_donor_is_lost(
    cluster: Start,
) -> None:
    """Nobody else has the state of the run any more."""
    alone = {"min_workers": 1, "start_timeout": 0.0}
    saves = {"checkpoint_every": 1, "saves": True, "coordinator_settings": alone}
    run = cluster(**{**RUN, **saves}, method="diloco", workers=2)
    donor = run.start(0)
    donor.wait("boundary", round=1)
    joiner = run.start(1, hold=[("joined", None)])
    first = joiner.wait("held")["round"]
    donor.kill()
    joiner.wait("lost", worker=0)
    joiner.go()
    entry = run.coordinator.wait("entry", worker=1, start="checkpoint")
    assert entry["round"] == first > 0
    joiner.wait("boundary", round=first + 2)


def test_a_worker_whose_loss_is_not_finite_leaves_and_says_why(cluster: Start) -> None:
    run = cluster(**AT_ONCE, method="diloco", workers=3)
    for worker in range(3):
        run.start(worker, **({"nan_step": 10} if worker == 2 else {}))
    error = run.workers[2].wait("error")
    assert error["type"] == "NonFiniteError"
    lost = run.coordinator.wait("lost", worker=2)
    assert lost["cause"] == "non_finite" and "not finite" in lost["reason"]
    check_goes_on(run.others(2), 2)
    check_agreement(run.others(2), 1, 4)


@pytest.mark.standard
@pytest.mark.parametrize("method", ["diloco", *scheduled("gasloc", "LocalM1M2", "data_parallel")])
def test_a_run_that_was_killed_goes_on_from_checkpoints_bit_for_bit(
    cluster: Start, method: str
) -> None:
    options = {**RUN, "rounds": 8, "step_time_s": 0.0, "checkpoint_every": 1, "saves": True}
    if method == "data_parallel":  # each step is an all-reduce
        options["hyperparameters"] = {"inner_steps": 1}
    run = cluster(**options, method=method, workers=2)
    run.start_all({0: [("saving", 4)]})
    run.workers[0].wait("held", point="saving")
    saved = sorted(path.name for path in (run.folder / "worker-000").glob("round-*"))
    assert saved == ["round-000001", "round-000002", "round-000003"]
    # The held one last: otherwise the other may train on alone before it is killed too.
    for process in (run.coordinator, run.workers[1], run.workers[0]):
        process.kill()
    run.start_coordinator()
    run.start_all()
    job = run.job
    whole = simulate(method=job.method, task=job.task, training=job.training, seed=job.seed)
    for worker, end in run.finish().items():
        entry = run.coordinator.find("entry", worker=worker, start="checkpoint")
        assert entry and entry[0]["round"] == 3
        data = bytearray.fromhex(end["parameters"])
        parameters = torch.frombuffer(data, dtype=torch.float32)
        assert torch.equal(parameters, whole.parameters[worker])
