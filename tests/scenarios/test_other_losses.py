"""Losses that no fault plan draws, in both worlds: lost states, long work, faulty peers, the end.

Damaged files and signals are tested where they occur (`test_checkpoints.py`, `test_resume.py`,
`test_stopping.py`).
"""

import itertools
import math
import os
import signal
from collections.abc import Callable
from typing import Any

import pytest
import torch

from gossamer.comm.context import Outgoing, Transfer
from gossamer.errors import RunFailed
from gossamer.methods import DecoupledDiLoCo, DiLoCo
from gossamer.runtime.context import WorkerContext, _Unsent
from gossamer.runtime.membership.state_machine import Membership
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, SlowPhase
from gossamer.sim.simulate import simulate
from harnesses.damage import DAMAGES, FAULTS, damaging, faulty_from, first_attempt_of
from harnesses.fault_cases import FaultCase, FaultyPeer
from harnesses.processes import SHORT_DEADLINE_S, Cluster
from harnesses.programs import make_job
from harnesses.scenario_runs import DEADLINE_S, ROUND_S, RUN, simulated
from harnesses.tiers import scheduled
from harnesses.toy_tasks import TinyMLP

Start = Callable[..., Cluster]
NOBODY_HAS_IT = "none of workers 0, 1, 2 has a checkpoint"


def test_a_simulated_run_whose_state_nobody_has_kept_says_so() -> None:
    crashes = [CrashAt(worker=w, start=3 * ROUND_S + 1, return_after=5 + w) for w in range(3)]
    with pytest.raises(RunFailed, match=f"{NOBODY_HAS_IT}.*--begin-again"):
        simulated(Faults(crashes=crashes), rounds=20)


@pytest.mark.extended
def test_processes_whose_state_nobody_has_kept_say_so_and_can_begin_again(cluster: Start) -> None:
    run = cluster(**{**RUN, "deadline_s": SHORT_DEADLINE_S})
    run.start_all()
    run.workers[0].wait("boundary", round=2)
    for process in (run.coordinator, *run.workers.values()):
        process.kill()
    run.start_coordinator()
    run.start_all()
    count = 1
    while NOBODY_HAS_IT not in (told := run.coordinator.wait("waiting", count=count)["message"]):
        count += 1  # on a busy machine it first waits for the workers to start
    assert "--begin-again" in told
    run.coordinator.kill()
    run.job_options["coordinator_settings"] = {"begin_again": True}
    run.start_coordinator()
    for process in run.workers.values():
        process.wait("boundary", round=1)


@pytest.mark.extended
def test_a_simulated_step_longer_than_the_deadline_costs_nobody_a_place() -> None:
    slow = SlowPhase(worker=1, start=3 * ROUND_S, duration=200, factor=50)
    result = simulated(Faults(slow=[slow]), rounds=10)
    assert result.summary["time_s"] > 10 * ROUND_S + 180
    assert not [event for event in result.history if event["kind"] == "lost"]


@pytest.mark.extended
def test_a_process_that_saves_for_longer_than_the_deadline_keeps_its_place(cluster: Start) -> None:
    """Evaluation, and a first step that compiles: `test_join.py`."""
    run = cluster(**{**RUN, "deadline_s": SHORT_DEADLINE_S, "saves": True, "checkpoint_every": 1})
    run.start_all({1: [("saving", 2)]})
    run.workers[1].wait("held")
    run.coordinator.wait("busy", worker=1, reason="saving a checkpoint")
    run.coordinator.nothing_for("lost", 3 * SHORT_DEADLINE_S)
    run.workers[1].go()
    for process in run.workers.values():
        process.wait("boundary", round=4)
    assert not run.coordinator.find("lost")


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("world", ["simulated", "processes"])
@pytest.mark.parametrize("damage", ["one value too many", "NaN"])
def test_a_peer_that_sends_nonsense_once_changes_nothing(
    cluster: Start, monkeypatch: pytest.MonkeyPatch, world: str, damage: str
) -> None:
    """The average is repeated, and the result is that of a run without it."""
    options, faulty = {**RUN, "rounds": 4}, 1
    job = make_job(options, lambda point, round_index: None)
    given: dict[str, Any] = {"method": job.method, "task": job.task, "training": job.training}
    undisturbed = simulate(**given, seed=job.seed).parameters
    if world == "simulated":
        dispatch = damaging(faulty, DAMAGES[damage], first_attempt_of(2))
        monkeypatch.setattr(WorkerContext, "dispatch", dispatch)
        result = simulate(**given, seed=job.seed)
        assert result.summary["retries"] > 0
        assert torch.equal(result.parameters, undisturbed)
        return
    run = cluster(**options)
    run.start_all(damage=(faulty, damage, 2))
    for worker, end in run.finish().items():
        assert end["parameters"] == bytes(undisturbed[worker].numpy()).hex()
        assert end["summary"]["records"]["retries"]["count"] > 0


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("world", ["simulated", "processes"])
@pytest.mark.parametrize("fault", ["one value too many", "NaN", "a later round"])
def test_a_peer_that_keeps_sending_nonsense_ends_alone(
    cluster: Start, monkeypatch: pytest.MonkeyPatch, world: str, fault: str
) -> None:
    """The others lose nothing: their result is that of a run in which it crashed in that round."""
    options, told = {**RUN, "rounds": 4}, "messages between worker 1 and the others have a wrong"
    job = make_job(options, lambda point, round_index: None)
    given: dict[str, Any] = {"method": job.method, "task": job.task, "training": job.training}
    given |= {"seed": job.seed, "timing": Timing(step_time=ROUND_S / job.method.inner_steps)}
    crashed = simulate(**given, faults=Faults(crashes=[CrashAt(worker=1, start=2 * ROUND_S + 1)]))
    if world == "simulated":
        monkeypatch.setattr(WorkerContext, "dispatch", faulty_from(1, fault, 2))
        result = simulate(**given)
        (lost,) = result.summary["lost"]
        assert lost["worker"] == 1 and told in lost["reason"]
        assert torch.equal(result.parameters[::2], crashed.parameters[::2])
        return
    run = cluster(**options)
    run.start_all(lasting_fault=(1, fault, 2))
    assert told in run.coordinator.wait("lost", worker=1)["reason"]
    for process in run.others(1):
        assert process.wait("end")["parameters"] == bytes(crashed.parameters[0].numpy()).hex()


@pytest.mark.extended
@pytest.mark.parametrize("world", ["simulated", "processes"])
def test_a_peer_whose_votes_are_malformed_is_outvoted(
    cluster: Start, monkeypatch: pytest.MonkeyPatch, world: str
) -> None:
    """It hears good votes and goes on. So must the others, or it would train alone."""
    options, fault = {**RUN, "rounds": 4}, (1, "malformed votes", 2)
    job = make_job(options, lambda point, round_index: None)
    given: dict[str, Any] = {"method": job.method, "task": job.task, "training": job.training}
    undisturbed = simulate(**given, seed=job.seed).parameters
    if world == "simulated":
        monkeypatch.setattr(WorkerContext, "dispatch", faulty_from(*fault))
        assert torch.equal(simulate(**given, seed=job.seed).parameters, undisturbed)
        return
    run = cluster(**options)
    run.start_all(lasting_fault=fault)
    for worker, end in run.finish().items():
        assert end["parameters"] == bytes(undisturbed[worker].numpy()).hex()


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("codec", ["none", "bf16"])
@pytest.mark.parametrize(("workers", "faulty"), [(2, 1), (3, 0)])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_simulated_faulty_peer_costs_no_other_worker_its_place_or_a_step(
    fault: str, workers: int, faulty: int, codec: str
) -> None:
    method, peer = DiLoCo(inner_steps=2, codec=codec), FaultyPeer(faulty, fault, 2, math.inf)
    FaultCase(0, method, workers, 10, 8.0, 0.01, Faults(), (), peer).verify()


@pytest.mark.parametrize("faulty", [0, 1])
@pytest.mark.parametrize("latency_s", [0.0, 0.3])
def test_of_two_simulated_workers_the_one_that_is_never_heard_leaves(
    faulty: int, latency_s: float
) -> None:
    peer = FaultyPeer(faulty, "an earlier round", 2, math.inf)
    FaultCase(0, DiLoCo(inner_steps=2), 2, 10, 4.0, latency_s, Faults(), (), peer).verify()


def test_simulated_workers_whose_first_messages_vanish_do_not_wait_for_each_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As between processes, if a link is out before they wait: each looks late to the other."""
    dispatch, undisturbed = WorkerContext.dispatch, simulated(Faults(), rounds=4)

    def vanishing(ctx: WorkerContext, message: Outgoing) -> Transfer:
        is_lost = first_attempt_of(2)(message.tag) and message.tag.phase == 0
        return _Unsent(message.dst) if is_lost else dispatch(ctx, message)

    monkeypatch.setattr(WorkerContext, "dispatch", vanishing)
    assert torch.equal(simulated(Faults(), rounds=4).parameters, undisturbed.parameters)


@pytest.mark.parametrize("faulty", [0, 2])
def test_a_simulated_learner_that_is_never_heard_leaves_the_final_average(
    monkeypatch: pytest.MonkeyPatch, faulty: int
) -> None:
    """Its links look sound, and the syncer beside the waiting learners repeats no average."""
    method = DecoupledDiLoCo(inner_steps=4, fragments=1)
    undisturbed = simulated(Faults(), rounds=3, method=method, as_programs=True)
    monkeypatch.setattr(WorkerContext, "dispatch", faulty_from(faulty, "an earlier round", 3))
    result = simulated(Faults(), rounds=3, method=method, as_programs=True)
    losses = [(e["worker"], e["cause"]) for e in result.history if e["kind"] == "lost"]
    assert losses == [(faulty, "faulty")]
    assert result.workers == tuple(worker for worker in range(3) if worker != faulty)
    assert torch.equal(*result.parameters[list(result.workers)])
    assert result.summary["time_s"] < undisturbed.summary["time_s"] + 10 * DEADLINE_S


@pytest.mark.extended
def test_a_method_that_returns_early_has_not_finished_between_processes(cluster: Start) -> None:
    """Only the simulator knew that rule: the run was reported as complete."""
    run = cluster(**{**RUN, "workers": 1, "rounds": 4})
    run.start_all(returns_after=2)
    assert "returned after 2 of 4 rounds" in run.workers[0].wait("error")["message"]


@pytest.mark.extended
@pytest.mark.parametrize("workers", [3, *scheduled(2)])
def test_a_process_that_votes_against_and_goes_on_is_removed(cluster: Start, workers: int) -> None:
    """It notices nothing. The others believed it, left the round, and it trained alone."""
    run = cluster(**{**RUN, "workers": workers, "rounds": 4})
    run.start_all(lasting_fault=(0, "votes against", 2))
    assert "between worker 0 and" in run.coordinator.wait("lost", cause="faulty")["reason"]
    for process in run.others(0):
        assert process.wait("end")["summary"]["rounds_completed"] == 4
        assert not process.find("out_of_sync")


@pytest.mark.extended
def test_a_process_that_mixes_without_a_faulty_peer_says_so_once(cluster: Start) -> None:
    run = cluster(**{**RUN, "method": "LocalM1M2", "workers": 2, "rounds": 4})
    run.start_all(lasting_fault=(1, "one value too many", 1))
    assert "has not mixed with any other since round 0" in run.workers[0].wait("error")["message"]
    assert run.workers[0].find("boundary")[-1]["records"]["invalid_messages"]["count"] > 1
    warning, failed = run.workers[0].find("warning")
    assert "has failed in round 1: torch.float32 of shape" in failed["message"]
    assert "a message of worker 1 is left out: torch.float32 of shape" in warning["message"]


@pytest.mark.parametrize("faulty", [0, *scheduled(2)])
def test_a_simulated_peer_whose_messages_never_fit_is_left_out_and_ends_the_second_time(
    monkeypatch: pytest.MonkeyPatch, faulty: int
) -> None:
    """Nobody waits for messages of an earlier round: to the others it looks like a slow worker."""
    monkeypatch.setattr(WorkerContext, "dispatch", faulty_from(faulty, "an earlier round", 2))
    result = simulated(Faults(), rounds=20)
    losses = [(e["worker"], e["cause"]) for e in result.history if e["kind"] == "lost"]
    assert losses == [(faulty, "faulty"), (faulty, "faulty"), (faulty, "error")]
    assert result.workers == tuple(worker for worker in range(3) if worker != faulty)


def test_a_joiner_whose_only_donor_is_faulty_does_not_ask_without_a_pause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Without latency such a simulation never ended."""
    reassign, calls = Membership.reassign, itertools.count()

    def counted(*args: Any) -> None:
        assert next(calls) < 500
        reassign(*args)

    monkeypatch.setattr(Membership, "reassign", counted)
    dispatch = damaging(0, DAMAGES["another dtype"], lambda tag: tag.kind == "join")
    monkeypatch.setattr(WorkerContext, "dispatch", dispatch)
    faults = Faults(crashes=[CrashAt(worker=1, start=1, return_after=1)])
    simulate(method=DiLoCo(inner_steps=2), task=TinyMLP(), workers=2, rounds=30, faults=faults)
    assert next(calls) > 1


@pytest.mark.extended
def test_a_process_whose_messages_never_fit_is_left_out(cluster: Start) -> None:
    run = cluster(**{**RUN, "deadline_s": SHORT_DEADLINE_S})
    run.start_all(lasting_fault=(1, "an earlier round", 2))
    assert "in vain" in run.coordinator.wait("lost", worker=1, cause="faulty")["reason"]
    for process in run.others(1):
        process.wait("boundary", round=3)


def test_a_simulated_worker_that_returns_in_the_last_round_has_no_result() -> None:
    crash = CrashAt(worker=1, start=4 * ROUND_S + 1, return_after=1)
    assert simulated(Faults(crashes=[crash]), rounds=6).workers == (0, 2)


@pytest.mark.extended
def test_a_process_that_comes_in_the_last_round_is_told_where_the_result_is(
    cluster: Start,
) -> None:
    run = cluster(**{**RUN, "rounds": 4, "workers": 2})
    run.start_all({0: [("training", 3)], 1: [("training", 2)]})
    run.workers[1].wait("held")
    run.workers[1].kill()
    run.workers[0].wait("held")
    run.start(1)
    run.coordinator.wait("entry", worker=1, incarnation=2)
    run.workers[0].go()
    error = run.workers[1].wait("error")
    assert error["type"] == "TooLate"
    assert "worker-000/final.safetensors (at 127.0.0.1:" in error["message"]
    run.workers[0].wait("end")


@pytest.mark.extended
def test_a_worker_that_comes_back_when_all_others_have_ended_says_what_to_do(
    cluster: Start,
) -> None:
    """They may have finished, if the coordinator has lost its store since: it waits for a while."""
    run = cluster(**{**RUN, "deadline_s": SHORT_DEADLINE_S})
    run.start_all({1: [("training", 2)]}, away_patience_s=1.0)
    last = run.workers[1]
    last.wait("held")
    last.stop()
    run.coordinator.wait("lost", worker=1)
    for process in run.others(1):
        process.kill()
    run.coordinator.wait("lost", worker=2)
    last.resume()
    last.go()
    error = last.wait("error")
    assert error["type"] == "RunFailed" and "start them again" in error["message"]


LAST_VOTES = {"kind": "outer", "phase": 2, "round_index": 1, "attempt": 0}


@pytest.mark.extended
@pytest.mark.parametrize("others", ["finish", "die"])
def test_a_process_that_was_given_up_before_it_finished_has_the_result_only_if_nobody_else_has(
    cluster: Start, others: str
) -> None:
    """The others repeat the last average without it. Simulated: fault plan 4512."""
    run = cluster(**{**RUN, "rounds": 2, "deadline_s": 8.0, "saves": True})
    url = run.folder / "url"
    for worker in range(3):
        files = {"folder": f"file://{url}", "cwd": str(run.folder)}
        run.start(worker, hold=[("finishing", 2)], mute={} if worker else LAST_VOTES, **files)
    frozen = run.workers[0]
    frozen.wait("held")
    frozen.stop()
    for process in run.others(0):
        process.wait("held")
    frozen.resume()
    frozen.go()
    frozen.wait_until("wait for the verdict", lambda it: "has finished" in str(it.find("warning")))
    if others == "die":
        for process in run.others(0):
            process.kill()
        run.finish(0)
    else:
        run.workers[1].go()
        assert "their model is the result" in frozen.wait("error", type="TooLate")["message"]
    (model,) = (url / "worker-000").rglob("final.safetensors")
    assert model.parent.name == ("worker-000" if others == "die" else "superseded")


@pytest.mark.extended
def test_a_checkpoint_of_a_last_average_that_others_repeated_is_no_result(cluster: Start) -> None:
    """Worker 0 hears all votes and saves; the others do not hear it."""
    run = cluster(**{**RUN, "rounds": 2, "checkpoint_every": 1, "saves": True})
    for worker in range(3):
        run.start(worker, hold=[("finishing", 2)], mute={} if worker else LAST_VOTES)
    run.workers[0].wait("boundary", round=2)
    run.workers[0].kill()
    again = run.start(0)
    run.coordinator.wait("entry", worker=0, incarnation=2)
    for process in run.others(0):
        process.wait("held")
    for process in run.others(0):
        process.go()
    again.wait("error", type="TooLate")
    assert len({end["summary"]["digest"] for end in run.finish(1, 2).values()}) == 1


@pytest.mark.extended
def test_a_signal_saves_the_round_without_a_coordinator_although_a_peer_is_slow(
    cluster: Start,
) -> None:
    """After a deadline the slow peer was taken for gone, and nothing was saved."""
    run = cluster(**{**RUN, "workers": 2, "saves": True, "deadline_s": SHORT_DEADLINE_S})
    run.start_all({worker: [("training", 1)] for worker in range(2)}, saves_at_signal=True)
    for process in run.workers.values():
        process.wait("held")
    run.coordinator.kill()
    for process in run.workers.values():
        os.kill(process.pid, signal.SIGTERM)
    run.workers[0].go()
    run.workers[0].nothing_for("error", 1.5 * SHORT_DEADLINE_S)
    run.workers[1].go()
    for process in run.workers.values():
        assert "without saving" not in process.wait("error")["message"]
    assert len(list(run.folder.glob("worker-*/round-*2"))) == 2
