"""A supervisor gives up at the second identical exception, unless a restart may help."""

import asyncio
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from gossamer.cluster.environment import WorkerEnvironment
from gossamer.launch.processes.child import Child
from gossamer.launch.processes.programs import Program
from gossamer.launch.processes.supervisor import Supervisor
from gossamer.launch.processes.tracebacks import TracebackFilter, lasting_exception


def traceback_of(error: str, prefix: str = "") -> list[str]:
    return [prefix + line for line in ("Traceback (most recent call last):", '  File "a"', error)]


@pytest.mark.parametrize(
    ("error", "lasts"),
    [
        ("NameError: name 'timeout' is not defined", True),
        ("RuntimeError: mat1 and mat2 shapes cannot be multiplied", True),
        ("RuntimeError: Expected all tensors to be on the same device, cuda:0 and cpu", True),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'x'", True),
        ("RuntimeError: CUDA error: unspecified launch failure", False),
        ("torch.OutOfMemoryError: CUDA out of memory", False),
        ("OSError: [Errno 116] Stale file handle", False),
        ("huggingface_hub.errors.HfHubHTTPError: 503", False),
        ("gossamer.errors.RunFailed: the coordinator has been out of reach", False),
    ],
)
def test_the_first_rank_to_fail_decides(error: str, lasts: bool) -> None:
    first, peer = traceback_of(error, "[rank1]: "), traceback_of("ValueError: gone", "[rank0]: ")
    mixed = [line for pair in zip(first, peer, strict=True) for line in pair]
    output = "\n".join([*mixed, *traceback_of("errors.ChildFailedError:")])
    assert lasting_exception(output, error) == "\n".join(traceback_of(error)) * lasts
    assert not lasting_exception(output, code=-9)


def test_no_line_of_an_unfinished_traceback_is_lost() -> None:
    output, lines = TracebackFilter(set()), ["", "loading", *traceback_of("    x")]
    assert [shown for line in lines for shown in output.lines_for(line)] + output.rest() == lines


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize(
    ("code", "starts", "tracebacks"),
    [
        ("modle", 2, 1),
        ("report_round(4); modle", 2, 1),
        ("report_round(attempt); modle", 3, 1),
        ("raise ValueError(attempt)", 3, 3),
        ("raise ValueError(f'<A at 0x7f000{attempt}> is not defined')", 2, 2),
        ("raise ConnectionResetError", 3, 1),
        ("exit(1)", 3, 0),
    ],
)
def test_restarts_end_early(tmp_path: Path, code: str, starts: int, tracebacks: int) -> None:
    head = "from gossamer.cluster.outcome import *; log = open('n', 'a'); log.write('x')"
    words = sys.executable, "-c", f"{head}; attempt = log.tell(); {code}"
    program = Program(words, tmp_path, WorkerEnvironment(), tmp_path / "log", tmp_path / "outcome")
    events: list[Any] = []
    supervisor = Supervisor(
        lambda number, emit: Child.start(program, partial(emit, number)),
        [0],
        restarts=2,
        emit=lambda *e: events.append(e),
        pauses_s=[0],
    )
    asyncio.run(supervisor.run())
    assert (tmp_path / "n").read_text() == "x" * starts
    assert str(events).count("Traceback") == tracebacks
    assert ("not defined (twice" in events[-1][2]["last_words"]) == (starts == 2)
