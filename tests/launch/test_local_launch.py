"""When a local launch ends its sites: a real coordinator, and stand-ins for the processes."""

import asyncio
import contextlib
import math
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from gossamer.cluster.outcome import LAUNCHED_VARIABLE, OUTCOME_VARIABLE, Outcome
from gossamer.core.process.signals import GRACE_VARIABLE
from gossamer.errors import ConfigError, Interrupted, RunFailed
from gossamer.launch.local import launcher
from gossamer.launch.local.launcher import LocalLaunch
from gossamer.launch.local.program_run import ProgramRecord, new_run
from gossamer.launch.local.resources import Resources
from gossamer.launch.processes.child import Emit
from gossamer.launch.processes.programs import Program
from gossamer.launch.sites import site_session, start
from gossamer.report.cluster_view import ClusterView
from harnesses.coordinators import Worker
from harnesses.notices import Notices
from harnesses.polling import until

ROUNDS = 6


class Process:
    """A process that runs until it is killed or the test ends it; see `StartedProcess`."""

    host = "a stand-in"
    outcome: Outcome | None = None

    def __init__(self) -> None:
        self.asked_to_stop = asyncio.Event()
        self.ended = asyncio.Event()
        self.was_killed = False
        self.code = 0

    async def wait(self) -> int:
        await self.ended.wait()
        return -signal.SIGKILL if self.was_killed else self.code

    def exit(self, code: int, outcome: Outcome | None = None) -> None:
        self.code, self.outcome = code, outcome
        self.ended.set()

    def stop(self) -> None:
        self.asked_to_stop.set()

    def kill(self) -> None:
        self.was_killed = True
        self.ended.set()

    def last_words(self) -> str:
        return ""


class Launch:
    """A launch of programs that has started, and the clients by which they take part."""

    def __init__(
        self, folder: Path, workers: int, method: str = "diloco", restarts: int = 0
    ) -> None:
        asked = {"words": ("python",), "method": method, "workers": workers, "rounds": ROUNDS}
        plan = new_run(asked, [f"cluster.restarts={restarts}"], folder / "run")
        self.programs = [Process() for _ in range(workers)]
        self.syncer = Process()
        self.started: dict[str, Program] = {}
        self.clients: list[Worker] = []
        self._configuration = plan.asked.resolved()[1]
        resources = Resources("127.0.0.1:0", None, self._start, lambda _: None)
        self.launch = LocalLaunch(ProgramRecord(plan), resources, ClusterView(""))
        self.result = asyncio.create_task(self.launch.run())

    async def _start(self, program: Program, emit: Emit) -> Process:
        self.started[program.name] = program
        worker = program.environment.worker
        return self.syncer if worker is None else self.programs[worker]

    async def join(self, worker: int, **state: Any) -> Worker:
        await until(lambda: f"worker {worker}" in self.started)
        client = Worker(self.started[f"worker {worker}"].environment.coordinator)
        self.clients.append(client)
        await client.join(worker=worker, configuration=self._configuration, **state)
        return client


@contextlib.asynccontextmanager
async def launched(
    folder: Path, workers: int, method: str = "diloco", *, joins: bool = True, restarts: int = 0
) -> AsyncIterator[Launch]:
    """Yield a launch once all its workers run, or without `joins` once they are started."""
    launch = Launch(folder, workers, method, restarts)
    try:
        await until(lambda: len(launch.started) >= workers + (method != "diloco"))
        for worker in range(workers if joins else 0):
            await launch.join(worker)
        for client in launch.clients:
            await client.sees(lambda view: len(view.running_workers()) == workers)
        yield launch
    finally:
        launch.result.cancel()
        await asyncio.wait([launch.result])
        for client in launch.clients:
            await client.die()


async def finish(client: Worker) -> None:
    await client.report(ROUNDS - 1, ROUNDS)
    await client.client.leave("finished", "did the last round")


@pytest.fixture(autouse=True)
def _look_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site_session, "LOOK_S", 0.01)
    monkeypatch.setattr(launcher, "REFRESH_S", 0.01)


async def test_a_drained_program_that_is_still_loading_is_ended(tmp_path: Path) -> None:
    async with launched(tmp_path, 2, joins=False) as launch:
        first, late = launch.programs
        client = await launch.join(0)
        await client.client.drain(1)
        await late.asked_to_stop.wait()
        late.exit(-signal.SIGTERM)
        await client.sees(lambda view: view.running_workers())
        await client.report(ROUNDS - 1, ROUNDS)
        await client.client.leave("finished", "did the last round")
        await until(launch.launch._coordinator.ended.is_set)
        assert not first.asked_to_stop.is_set()
        first.exit(0, Outcome("finished"))
        assert (await launch.result).summary["rounds"] == ROUNDS


async def test_a_program_gets_the_environment_of_a_site_over_ssh(tmp_path: Path) -> None:
    async with launched(tmp_path, 1, "decoupled_diloco", joins=False) as launch:
        worker, syncer = launch.started["worker 0"], launch.started["syncer 0"]
    for program in worker, syncer:
        assert {OUTCOME_VARIABLE, LAUNCHED_VARIABLE} <= set(program.variables())
    assert worker.log == tmp_path / "run/worker-000/log.txt"
    assert syncer.log == tmp_path / "run/syncer-000/log.txt"
    assert not worker.outcome.parent.exists()


async def test_a_program_that_never_joins_does_not_leave_the_others_waiting(tmp_path: Path) -> None:
    async with launched(tmp_path, 2, joins=False) as launch:
        await launch.join(0)
        launch.programs[1].exit(0)
        with pytest.raises(RunFailed, match="worker 1 is not restarted, and the run cannot"):
            await launch.result
        assert launch.programs[0].was_killed


async def test_a_syncer_that_is_given_up_stops_the_workers(tmp_path: Path) -> None:
    async with launched(tmp_path, 1, "decoupled_diloco", joins=False) as launch:
        (program,) = launch.programs
        launch.syncer.exit(1)
        await program.asked_to_stop.wait()
        program.exit(130)
        with pytest.raises(RunFailed, match=r"syncer 0 has ended .* and is not restarted"):
            await launch.result
        assert not program.was_killed


async def test_a_process_that_hangs_does_not_keep_a_run_from_ending(
    tmp_path: Path, notices: Notices
) -> None:
    async with launched(tmp_path, 2) as launch:
        well, hung = launch.programs
        await launch.clients[1].client.leave("error", "evicted")
        launch.launch._coordinator.membership.seats[1].cause = "hang"
        await finish(launch.clients[0])
        well.exit(0, Outcome("finished"))
        await launch.result
    assert hung.was_killed and "worker 1" in notices.texts("process_killed")[0]


@pytest.mark.extended
async def test_a_program_that_is_restarted_too_late_is_ended_by_its_session(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launcher, "STOP_GRACE_S", math.inf)
    monkeypatch.setattr(launcher, "PATIENCE_S", math.inf)
    async with launched(tmp_path, 2, restarts=1) as launch:
        well, dead = launch.programs
        late = launch.programs[1] = Process()
        del launch.started["worker 1"]
        await launch.clients[1].client.leave("error", "it has crashed")
        dead.exit(1)
        await until(lambda: "worker 1" in launch.started)
        await finish(launch.clients[0])
        await late.asked_to_stop.wait()
        late.exit(-signal.SIGTERM)
        well.exit(0, Outcome("finished"))
        assert (await launch.result).summary["rounds"] == ROUNDS


async def test_a_program_that_has_left_and_does_not_exit_is_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launcher, "STOP_GRACE_S", 0.0)
    monkeypatch.setattr(launcher, "PATIENCE_S", math.inf)
    async with launched(tmp_path, 2) as launch:
        well, left = launch.programs
        await launch.clients[1].client.leave("error", "a thread keeps its process alive")
        await finish(launch.clients[0])
        await left.asked_to_stop.wait()
        monkeypatch.setattr(launcher, "PATIENCE_S", 0.0)
        await left.ended.wait()
        assert left.was_killed and not well.asked_to_stop.is_set()
        well.exit(0, Outcome("finished"))
        assert (await launch.result).summary["rounds"] == ROUNDS


async def test_a_stop_in_the_last_round_spares_a_programs_own_save(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices: Notices
) -> None:
    for name in "STOP_GRACE_S", "PATIENCE_S":
        monkeypatch.setattr(launcher, name, 0.0)
    async with launched(tmp_path, 1) as launch:
        (program,), (client,) = launch.programs, launch.clients
        await client.report(ROUNDS - 1, ROUNDS - 1)
        await client.client.drain(None)
        await finish(client)
        await until(lambda: notices.texts("waits_for_program") or program.asked_to_stop.is_set())
        assert not program.asked_to_stop.is_set()
        program.exit(0, Outcome("finished"))
        await launch.result


async def test_a_program_that_fails_after_the_run_fails_the_launch(tmp_path: Path) -> None:
    async with launched(tmp_path, 1) as launch:
        await finish(launch.clients[0])
        launch.programs[0].exit(1, Outcome("finished"))
        with pytest.raises(RunFailed, match="worker 0 has finished the run, and then failed"):
            await launch.result
    assert (tmp_path / "run/summary.json").is_file()


async def test_a_refused_program_does_not_end_those_that_train(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with launched(tmp_path, 2) as launch:
        other, refused = launch.programs
        await launch.clients[1].report(0, 0, steps_here=1)
        refused.outcome = Outcome("refused", "another model")
        refused.ended.set()
        await until(lambda: "another model" in caplog.text or launch.result.done())
        await launch.clients[0].report(1, 1)
        assert not other.was_killed and not launch.result.done()


async def test_a_program_that_is_refused_before_its_first_step_stops_the_launch(
    tmp_path: Path,
) -> None:
    async with launched(tmp_path, 2) as launch:
        other, refused = launch.programs
        await launch.clients[0].report(1, 1, steps_here=5)
        refused.outcome = Outcome("refused", "another model")
        refused.ended.set()
        with pytest.raises(ConfigError, match="worker 1: another model"):
            await launch.result
        assert other.was_killed


@pytest.mark.extended
@pytest.mark.parametrize("saves", [False, True])
async def test_a_stop_waits_for_a_program_that_has_said_that_it_will_save(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, saves: bool
) -> None:
    """It says so beforehand: a signal is not handled until a long call of torch has returned."""
    grace_s = 0.5
    monkeypatch.setattr(launcher, "STOP_GRACE_S", grace_s)
    async with launched(tmp_path, 1) as launch:
        (program,) = launch.programs
        await launch.clients[0].report(1, 1, saves_at_signal=saves)
        signal.raise_signal(signal.SIGINT)
        await program.asked_to_stop.wait()
        if saves:
            await asyncio.sleep(2 * grace_s)
            program.ended.set()
        with pytest.raises(Interrupted):
            await launch.result
        assert program.was_killed != saves


async def test_a_stop_leaves_the_syncer_until_all_workers_have_asked_for_their_last_merge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with launched(tmp_path, 2, "decoupled_diloco", joins=False) as launch:
        quick, slow = launch.launch._coordinator.membership.seats[:2]
        saving = Mock(return_value={0, 1})
        monkeypatch.setattr(launch.launch, "_saving", saving)
        monkeypatch.setitem(quick.figures, "ends_at_signal", True)
        signal.raise_signal(signal.SIGINT)
        await until(lambda: saving.call_count > 2)
        assert not launch.syncer.asked_to_stop.is_set()
        monkeypatch.setitem(slow.figures, "ends_at_signal", True)
        await launch.syncer.asked_to_stop.wait()


async def test_a_program_may_take_its_time_after_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices: Notices
) -> None:
    monkeypatch.setattr(launcher, "PATIENCE_S", 0.0)
    async with launched(tmp_path, 1) as launch:
        (program,) = launch.programs
        await finish(launch.clients[0])
        await until(lambda: notices.texts("waits_for_program") or program.asked_to_stop.is_set())
        assert not program.asked_to_stop.is_set()
        program.exit(0, Outcome("finished"))
        assert (await launch.result).summary["rounds"] == ROUNDS


async def test_a_program_runs_in_its_own_directory_wherever_it_is_resumed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = Path.cwd()
    launch = Launch(tmp_path, 1)
    monkeypatch.chdir(tmp_path)  # after the plan is made, and before its task has begun
    await until(lambda: launch.started)
    launch.result.cancel()
    await asyncio.wait([launch.result])
    assert launch.started["worker 0"].directory == own


async def test_a_program_has_unlimited_time_to_save_unless_the_user_limits_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with launched(tmp_path, 1, joins=False) as launch:
        program = launch.started["worker 0"]
    monkeypatch.delenv(GRACE_VARIABLE, raising=False)
    assert program.variables().get(GRACE_VARIABLE) == "unlimited"
    monkeypatch.setenv(GRACE_VARIABLE, "5min")
    assert program.variables().get(GRACE_VARIABLE, "5min") == "5min"


def test_a_closed_pipe_does_not_end_a_started_site(monkeypatch: pytest.MonkeyPatch) -> None:
    command = start._Start(Mock(by_name=lambda: {"worker 0": None}))
    closed = Mock(write=Mock(side_effect=BrokenPipeError))
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", closed)
        command._session._on_event(0, "says", {"line": "loss 2.3", "is_traceback": False})
    closed.write.assert_called_once_with("loss 2.3\n")
