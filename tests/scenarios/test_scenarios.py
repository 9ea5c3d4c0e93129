"""One scenario, two drivers: what befalls a run, and what must hold afterwards in both worlds.

A scenario is a fault plan for the simulator, and the same done to real processes. Either way the
workers that it names are evicted for the reason that it names, come back, and agree with all.
"""

import functools
import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch

from gossamer.methods import DiLoCo, GASLoC
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.coordinator import SimCoordinator
from gossamer.sim.faults.settings import (
    BrokenPath,
    CoordinatorRestart,
    CrashAt,
    Faults,
    Hang,
    Outage,
    StuckTraining,
)
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.tasks.toy import PureNoise
from gossamer.testing.namespaces import Hosts, missing, shaped_hosts
from harnesses.fault_cases import FaultCase, Steps
from harnesses.listeners import Warnings
from harnesses.processes import Cluster, Forge, Process
from harnesses.scenario_runs import ROUND_S, RUN, simulated
from harnesses.tiers import scheduled

HELD_IN = 3  # round


def newest_round(process: Process) -> int:
    return max((event["round"] for event in process.find("boundary")), default=-1)


def go_on(processes: list[Process], rounds: int) -> None:
    """Wait until each has done some more rounds."""
    until = max(map(newest_round, processes)) + rounds
    for process in processes:
        process.wait("boundary", round=until)


# ------------------------------------------------------------------- what is done to processes


def kill_and_start(run: Cluster, hosts: Hosts | None) -> None:
    run.workers[1].wait("held")
    run.workers[1].kill()
    run.coordinator.wait("lost", worker=1)
    run.start(1)


def freeze(run: Cluster, hosts: Hosts | None) -> None:
    victim = run.workers[1]
    victim.wait("held")
    victim.stop()
    run.coordinator.wait("lost", worker=1)
    go_on(run.others(1), 2)
    victim.go()
    victim.resume()


def hang_training(run: Cluster, hosts: Hosts | None) -> None:
    """It takes no place before it can train, though its process answers all the while."""
    hung = run.workers[1]
    hung.wait("held")
    run.coordinator.wait("lost", worker=1)
    hung.wait("warning")
    go_on(run.others(1), 8)
    assert not run.coordinator.find("entry", worker=1, start="donor")
    hung.go()


def break_path(run: Cluster, hosts: Hosts | None, *, both_ways: bool = True) -> None:
    """The others go on without one end; it says which link is broken, and waits for it."""
    assert hosts is not None
    run.workers[1].wait("held")
    hosts.part(0, 1, both_ways=both_ways)
    run.workers[1].go()
    loss = run.coordinator.wait("lost", worker=1)
    assert hosts.address(0) in loss["reason"] and hosts.address(1) in loss["reason"]
    go_on(run.others(1), 8)
    assert not run.workers[1].find("joined")
    hosts.reunite(0, 1, both_ways=both_ways)


def break_path_one_way(run: Cluster, hosts: Hosts | None) -> None:
    break_path(run, hosts, both_ways=False)


def restart_coordinator(run: Cluster, hosts: Hosts | None, *, loses_store: bool = False) -> None:
    """Nobody stops for it; that it is back is seen when a worker dies."""
    run.workers[1].wait("held")
    run.coordinator.kill()
    if loses_store:
        for file in run.folder.glob("run.sqlite*"):
            file.unlink()
    run.workers[1].go()
    go_on(run.others(), 5)
    assert all(p.find("boundary")[-1]["failed_transfers"] == 0 for p in run.others())
    run.start_coordinator()
    go_on(run.others(), 2)
    assert not any(p.find("out_of_sync") for p in run.others())
    run.workers[1].kill()
    run.coordinator.wait("lost", worker=1)
    run.start(1)


# ------------------------------------------------------------------------------------ scenarios


@dataclass(frozen=True)
class Scenario:
    """Worker 1 is evicted for `cause`, and comes back."""

    name: str
    faults: Faults
    act: Callable[[Cluster, Hosts | None], None]
    cause: str
    needs_hosts: bool = False
    deadline_s: float = 3.0  # between processes
    is_variant: bool = False  # of another scenario: only the full tier runs it between processes


AT: dict[str, float] = {"start": HELD_IN * ROUND_S + 1}
PATH: dict[str, Any] = {**AT, "source": 0, "destination": 1, "duration": 90}
SCENARIOS = [
    Scenario(
        "a worker dies and returns",
        Faults(crashes=[CrashAt(worker=1, **AT, return_after=9)]),
        kill_and_start,
        "crash",
        deadline_s=60.0,
    ),
    Scenario(
        "a worker is frozen for longer than the deadline",
        Faults(hangs=[Hang(worker=1, **AT, duration=60)]),
        freeze,
        "hang",
    ),
    Scenario(
        "a training thread hangs",
        Faults(stuck=[StuckTraining(worker=1, **AT, duration=90)]),
        hang_training,
        "hang",
    ),
    Scenario(
        "two workers cannot reach each other",
        Faults(broken_paths=[BrokenPath(**PATH, both_ways=True)]),
        break_path,
        "link",
        needs_hosts=True,
        is_variant=True,
    ),
    Scenario(
        "one worker cannot reach another",
        Faults(broken_paths=[BrokenPath(**PATH)]),
        break_path_one_way,
        "link",
        needs_hosts=True,
    ),
    *(
        Scenario(
            f"the coordinator restarts {'without' if loses_store else 'with'} its store",
            Faults(
                coordinator_restarts=[
                    CoordinatorRestart(**AT, duration=30, loses_store=loses_store)
                ],
                crashes=[CrashAt(worker=1, start=60, return_after=9)],
            ),
            functools.partial(restart_coordinator, loses_store=loses_store),
            "crash",
            deadline_s=10.0,  # the one that dies may not have attached again: it is dialled first
            is_variant=not loses_store,
        )
        for loses_store in (False, True)
    ),
]
IDS = [scenario.name.replace(" ", "-") for scenario in SCENARIOS]


@pytest.mark.extended
@pytest.mark.parametrize("scenario", SCENARIOS, ids=IDS)
def test_in_the_simulator(scenario: Scenario) -> None:
    result = simulated(scenario.faults, rounds=36)
    changes = [
        (event["kind"], event["worker"], event.get("cause"))
        for event in result.history
        if event["kind"] in ("lost", "joined")
    ]
    assert changes == [("lost", 1, scenario.cause), ("joined", 1, None)]
    assert result.workers == (0, 1, 2)
    assert all(torch.equal(result.parameters[0], row) for row in result.parameters)


@contextmanager
def hosts_of(scenario: Scenario) -> Iterator[Hosts | None]:
    reason = missing() if scenario.needs_hosts else None
    if reason is not None:
        pytest.skip(reason)
    with shaped_hosts(3, mbit=10.0) if scenario.needs_hosts else nullcontext() as hosts:
        yield hosts


@pytest.mark.extended
@pytest.mark.parametrize(
    "scenario", [scheduled(s)[0] if s.is_variant else s for s in SCENARIOS], ids=IDS
)
def test_between_processes(scenario: Scenario, forge: Forge, tmp_path: Path) -> None:
    with hosts_of(scenario) as hosts:
        run = Cluster(forge, tmp_path, hosts, **{**RUN, "deadline_s": scenario.deadline_s})
        run.start_all({1: [("training", HELD_IN)]})  # not in a vote, that one might hear alone
        scenario.act(run, hosts)
        assert run.coordinator.wait("lost", worker=1)["cause"] == scenario.cause
        joined = run.workers[1].wait("joined")
        donor = run.workers[joined["donor"]]
        assert joined["digest"] == donor.wait("boundary", round=joined["round"])["digest"]
        newest = common_round(run, joined["round"] + 2)
        ends = [p.find("boundary", round=newest)[-1] for p in run.workers.values()]
        assert len({event["digest"] for event in ends}) == 1


def common_round(run: Cluster, first: int) -> int:
    """Wait for a round from `first` on that all have done, and return it.

    On a busy machine any of them may be left out for some rounds.
    """
    processes = list(run.workers.values())

    def common() -> set[int]:
        done = ({event["round"] for event in p.find("boundary")} for p in processes)
        return {index for index in set.intersection(*done) if index >= first}

    processes[0].wait_until("round that all have done", lambda process: common())
    return max(common())


@pytest.mark.extended
@pytest.mark.parametrize("both_ways", [False, True])
def test_a_simulated_broken_link_holds_an_average_up_for_less_than_two_deadlines(
    both_ways: bool,
) -> None:
    result = simulated(Faults(broken_paths=[BrokenPath(**PATH, both_ways=both_ways)]), rounds=6)
    ends_s = {e["round"]: e["time_s"] for e in result.history if e["kind"] == "round"}
    assert ends_s[HELD_IN + 1] - ends_s[HELD_IN] - ROUND_S < 2 * 20


@pytest.mark.extended
def test_a_simulated_worker_that_hears_late_of_a_joiner_waits_for_the_news(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its attempts fail at once, as the others are in a later epoch. It must not use all up."""
    after = SimCoordinator._to_process

    def late(
        coordinator: SimCoordinator, place: int, action: Callable[..., object], *args: Any
    ) -> None:
        if place == 0 and 20 <= coordinator._loop.time() < 28:
            coordinator._loop.call_later(8, action, *args)
        else:
            after(coordinator, place, action, *args)

    monkeypatch.setattr(SimCoordinator, "_to_process", late)
    faults = Faults(crashes=[CrashAt(worker=2, start=5, return_after=16)])
    case = FaultCase(0, DiLoCo(inner_steps=2), 3, 18, 10.0, 0.001, faults, (16.0,))
    assert case.run(Steps(3)).workers == (0, 1, 2)


@pytest.mark.extended
def test_a_simulated_hang_beside_a_broken_link_is_a_hang_and_ends() -> None:
    """Gossip goes around that link. The worker was kept out until the link was back."""
    path = BrokenPath(source=0, destination=1, both_ways=True, start=1, duration=10_000)
    faults = Faults(broken_paths=[path], stuck=[StuckTraining(worker=0, start=100, duration=45)])
    result = FaultCase(0, GASLoC(inner_steps=2), 6, 80, 30.0, 0.01, faults, ()).run(Steps(6))
    assert [loss["cause"] for loss in result.summary["lost"]] == ["hang"]
    assert len(result.workers) == 6


@pytest.mark.extended
def test_where_all_training_hangs_at_once_somebody_keeps_the_state() -> None:
    """All evicted, they would have nothing to go on from, though each had it in its memory."""
    stuck = [StuckTraining(worker=w, **AT, duration=50) for w in range(3)]
    result = simulated(Faults(stuck=stuck), rounds=60)
    lost = [event["worker"] for event in result.history if event["kind"] == "lost"]
    assert len(lost) == 2
    assert result.workers == (0, 1, 2)


@pytest.mark.extended
def test_a_cable_that_is_out_for_less_than_the_keepalive_costs_nobody_a_place() -> None:
    """Between processes: `test_shaped.py`."""
    outage = Outage(worker=1, **AT, duration=12)
    network = {"latency": "50ms", "deadline": "20s"}
    kept = simulated(Faults(outages=[outage]), 20, network=Network(**network, keepalive="15s"))
    assert not [event for event in kept.history if event["kind"] == "lost"]


# ------------------------------------------------------------------- the end of a run, by itself


def test_two_that_die_in_the_last_two_rounds_do_not_end_the_run_in_the_simulator() -> None:
    """They return too late to take part, and are no reason to call the run complete."""
    crashes = [CrashAt(worker=w, start=(3 + w) * ROUND_S + 1, return_after=0.1) for w in (1, 2)]
    result = simulated(Faults(crashes=crashes), rounds=6)
    assert result.workers == (0,)
    assert [event["worker"] for event in result.summary["lost"]] == [1, 2]


@pytest.mark.extended
def test_two_that_die_in_the_last_two_rounds_do_them_from_checkpoints_between_processes(
    cluster: Callable[..., Cluster],
) -> None:
    run = cluster(**{**RUN, "rounds": 7, "checkpoint_every": 1, "saves": True, "workers": 2})
    run.start_all({0: [("training", 6)], 1: [("training", 5)]})
    run.workers[1].wait("held")
    run.workers[1].kill()
    run.workers[0].wait("held")
    run.start(1)  # too late to take part in round 6
    run.coordinator.wait("entry", worker=1, incarnation=2)
    run.workers[0].kill()
    run.start(0)
    ends = run.finish()
    assert [end["summary"]["rounds_completed"] for end in ends.values()] == [7, 7]
    assert len({end["summary"]["digest"] for end in ends.values()}) == 1


# ------------------------------------------------------------------ the end of all, and beginning


@pytest.mark.extended
def test_a_simulated_checkpoint_of_an_average_that_others_repeated_is_not_used() -> None:
    """Worker 0 hears all votes and saves; the others do not hear it, and repeat the average."""
    cut = [BrokenPath(source=0, destination=w, start=8.25, duration=6) for w in (1, 2)]
    crashes = [CrashAt(worker=w, start=13.25 if w else 9.25, return_after=20) for w in range(3)]
    faults = Faults(broken_paths=cut, crashes=crashes)
    case = FaultCase(0, DiLoCo(inner_steps=2), 3, 8, 8.0, 0.3, faults, (20.0, 20.0))
    resumed = [e for e in case.run(Steps(3)).history if e["kind"] == "resumed"]
    assert [(event["worker"], event["round"]) for event in resumed] == [(1, 3), (2, 3)]
    case.verify()


@pytest.mark.extended
def test_a_checkpoint_of_an_average_that_others_repeated_is_not_used_between_processes(
    cluster: Callable[..., Cluster],
) -> None:
    """Each went on from its own one, and the replicas differed for the rest of the run."""
    options = {**RUN, "rounds": 12, "checkpoint_every": 1, "saves": True}
    run, votes = cluster(**options), {"kind": "outer", "phase": 2, "round_index": 2}
    for worker in range(3):
        run.start(worker, hold=[("training", 3)], mute={} if worker else votes)
    for group in ([run.workers[0]], run.others(0)):
        for process in group:
            process.wait("held")
        for process in group:
            process.kill()
    digests = [process.wait("boundary", round=3)["digest"] for process in run.workers.values()]
    assert digests[0] != digests[1] == digests[2]
    run.start_all()
    assert run.coordinator.wait("entry", start="checkpoint", count=2)["round"] == 3
    assert len({end["summary"]["digest"] for end in run.finish(1, 2).values()}) == 1
    assert not run.coordinator.find("entry", worker=0, start="checkpoint")


@pytest.mark.extended
@pytest.mark.parametrize("every", [1, 3])
def test_a_simulated_run_that_is_killed_as_a_whole_goes_on_from_the_last_survivors_state(
    every: int,
) -> None:
    """As between processes, in `test_killed_processes.py`: two die early, the third long after."""
    crashes = [
        CrashAt(worker=0, start=3 * ROUND_S + 1, return_after=50 * ROUND_S),
        CrashAt(worker=1, start=3 * ROUND_S + 2, return_after=49 * ROUND_S),
        CrashAt(worker=2, start=40 * ROUND_S + 1, return_after=10 * ROUND_S),
    ]
    result = simulated(Faults(crashes=crashes), rounds=60, checkpoint_every=every)
    rounds = [event["round"] for event in result.history if event["kind"] == "round"]
    again = next((i for i, (a, b) in enumerate(itertools.pairwise(rounds)) if b <= a), 59)
    assert rounds[: again + 1] == list(range(1, rounds[again] + 1))
    assert len(rounds) - 60 < every  # so many rounds are done a second time
    assert rounds[-1] == 60 and result.workers == (0, 1, 2)
    assert all(torch.equal(result.parameters[0], row) for row in result.parameters)


# ------------------------------------------------------------------------ other broken links


@pytest.mark.extended
def test_a_joiner_that_its_donor_cannot_reach_does_not_stop_the_run_again_and_again() -> None:
    path = BrokenPath(source=0, destination=1, start=13, duration=200)
    crash = CrashAt(worker=1, start=10, return_after=9)
    result = simulated(Faults(broken_paths=[path], crashes=[crash]), rounds=70)
    _, *losses = [event for event in result.history if event["kind"] == "lost"]
    assert 1 <= len(losses) <= 2
    assert all("worker 0" in loss["reason"] for loss in losses)
    assert result.workers == (0, 1, 2)


def test_a_method_that_goes_around_a_broken_link_says_so_once() -> None:
    heard, path = Warnings(), BrokenPath(**PATH, both_ways=True)
    result = simulate(
        method=GASLoC(inner_steps=4), task=PureNoise(10), workers=2, rounds=20,
        timing=Timing(step_time=1.0), network=Network(latency="50ms", deadline="20s"),
        measure=Measure(every=0), faults=Faults(broken_paths=[path]), listener=heard,
    )  # fmt: skip
    assert not result.summary["lost"]
    assert sorted(line.partition(":")[0] for line in heard.said if "reach" in line) == [
        "worker 0 cannot reach worker 1",
        "worker 1 cannot reach worker 0",
    ]
