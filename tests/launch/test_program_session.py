"""When a launcher ends the user's programs: a real coordinator, and stand-ins for the processes."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from gossamer.cluster.outcome import Outcome
from gossamer.errors import ConfigError, Interrupted
from gossamer.launch import program_session, session
from gossamer.launch.program_session import ProgramSession, new_run
from gossamer.launch.resources import Resources
from gossamer.launch.supervisor import EventSink, Programs, Starter
from gossamer.report.cluster_view import ClusterView
from harnesses.coordinators import Worker
from harnesses.polling import until

ROUNDS = 6


class Program:
    """A process that runs until it is killed or the test ends it; see `StartedProcess`."""

    host = "a stand-in"
    outcome: Outcome | None = None

    def __init__(self) -> None:
        self.asked_to_stop = asyncio.Event()
        self.ended = asyncio.Event()
        self.was_killed = False

    async def wait(self) -> int:
        await self.ended.wait()
        return -signal.SIGKILL if self.was_killed else 0

    def stop(self) -> None:
        self.asked_to_stop.set()

    def kill(self) -> None:
        self.was_killed = True
        self.ended.set()

    def last_words(self) -> str:
        return ""


class Launch:
    """A session of programs that has started, and the clients by which they take part."""

    def __init__(self, folder: Path, workers: int) -> None:
        asked = {"words": ("python",), "method": "diloco", "workers": workers, "rounds": ROUNDS}
        plan = new_run(asked, [], folder / "run")
        self.programs = [Program() for _ in range(workers)]
        self.clients: list[Worker] = []
        self._configuration = plan.asked.resolved()[1]
        self._address: asyncio.Future[str] = asyncio.Future()
        resources = Resources("127.0.0.1:0", None, self._starter, lambda _: None)
        self.result = asyncio.create_task(ProgramSession(plan, resources, ClusterView("")).run())

    def _starter(self, programs: Programs, address: str) -> Starter:
        async def start(worker: int, emit: EventSink) -> Program:
            return self.programs[worker]

        self._address.set_result(address)
        return start

    async def join(self, worker: int, **state: Any) -> Worker:
        client = Worker(await self._address)
        self.clients.append(client)
        await client.join(worker=worker, configuration=self._configuration, **state)
        return client


@contextlib.asynccontextmanager
async def launched(folder: Path, workers: int) -> AsyncIterator[Launch]:
    """Yield a launch once all its workers run."""
    launch = Launch(folder, workers)
    try:
        for worker in range(workers):
            await launch.join(worker)
        for client in launch.clients:
            await client.sees(lambda view: len(view.running_workers()) == workers)
        yield launch
    finally:
        launch.result.cancel()
        await asyncio.wait([launch.result])
        for client in launch.clients:
            await client.die()


async def test_a_program_that_resumes_after_the_last_round_may_write_its_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only programs without that state are late, and are killed."""
    monkeypatch.setattr(program_session, "PATIENCE_S", float("inf"))
    async with launched(tmp_path, 3) as launch:
        first, *others = launch.clients
        late = launch.programs[2]
        for client in launch.clients:
            await client.report(ROUNDS - 1, ROUNDS)
        for client in others:
            await client.client.leave("error", "it has crashed")
        await first.client.leave("finished", "did the last round")
        await late.asked_to_stop.wait()
        back = await launch.join(1, run_id=first.views[-1].run_id, checkpoint_rounds=[ROUNDS])
        await back.sees(lambda view: 1 in view.running_workers())
        monkeypatch.setattr(program_session, "PATIENCE_S", 0.0)
        await late.ended.wait()
        assert [program.was_killed for program in launch.programs] == [False, False, True]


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
    monkeypatch.setattr(session, "STOP_GRACE_S", grace_s)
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
