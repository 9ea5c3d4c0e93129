"""A supervisor whose disk is full; each write to /dev/full fails in that way."""

import asyncio
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from gossamer.cluster import outcome
from gossamer.cluster.environment import WorkerEnvironment
from gossamer.launch.processes.child import Child
from gossamer.launch.processes.programs import Program
from gossamer.launch.processes.supervisor import Supervisor

FULL = Path("/dev/full")

pytestmark = [pytest.mark.processes, pytest.mark.skipif(not FULL.exists(), reason="needs Linux")]


def test_output_and_last_words_need_no_log(tmp_path: Path) -> None:
    words = ("sh", "-c", "echo one; echo two; exit 7")
    lines: list[str] = []

    async def run() -> tuple[int, str]:
        program = Program(words, tmp_path, WorkerEnvironment(), FULL, tmp_path / "outcome")
        child = await Child.start(program, lambda _, fields: lines.append(fields["line"]))
        return await child.wait(), child.last_words()

    assert (asyncio.run(run()), lines) == ((7, "two"), ["one", "two"])


def test_a_program_that_ends_for_its_full_disk_is_not_restarted(tmp_path: Path) -> None:
    script = "from gossamer.cluster import outcome; outcome.supervise_program(); "
    script += f"open({str(FULL)!r}, 'wb', buffering=0).write(b'x')"
    program = Program(
        (sys.executable, "-c", script), tmp_path, WorkerEnvironment(), FULL, tmp_path / "outcome"
    )
    kinds: list[str] = []

    async def run() -> None:
        await Supervisor(
            lambda number, emit: Child.start(program, partial(emit, number)),
            [0],
            restarts=3,
            emit=lambda _, kind, __: kinds.append(kind),
        ).run()

    asyncio.run(run())
    assert [kind for kind in kinds if kind != "says"] == ["started", "given_up"]


def test_a_cleared_outcome_keeps_its_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(outcome.OUTCOME_VARIABLE, str(path := tmp_path / "outcome"))
    outcome.report_outcome("stopped")
    outcome.clear_outcome(path)
    assert outcome.read_outcome(path) is None and path.stat().st_size
    outcome.report_outcome("finished")
    assert outcome.read_outcome(path) == outcome.Outcome("finished")


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(("command", "fails"), [("start --help", False), ("--version", True)])
def test_a_log_may_lose_lines_and_a_result_may_not(command: str, fails: bool) -> None:
    with FULL.open("wb") as full:
        words = [sys.executable, "-m", "gossamer", *command.split()]
        assert bool(subprocess.call(words, stdout=full, stderr=full)) == fails
