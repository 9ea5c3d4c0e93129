"""Computes the cells of a table in several processes, and prints them with published values."""

from __future__ import annotations

import multiprocessing
import os
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.core.process.cgroups import usable_cores, visible_cores
from gossamer.core.process.signals import leave_signals_to_parent, signals_held_back
from gossamer.errors import RunFailed

if TYPE_CHECKING:
    from gossamer.lab.reproduce.findings import Findings, Value

_JOBS_MAX = 64

JobsOption = Annotated[int, typer.Option(min=1, max=_JOBS_MAX, help="Number of processes to use.")]


def run_cells[T, R](run: Callable[[T], R], cells: Sequence[T], *, jobs: int, label: str) -> list[R]:
    """Return the result of `run` for each cell, and show the progress.

    Args:
        run: a function of a module, as other processes look it up by its name.
        cells: the longest first, so that no process is left with one at the end.
        jobs: processes at most; each gets two cells or more, and a single one is this process.
        label: names the work in the progress.

    Raises `RunFailed` where a process was killed.
    """
    from gossamer.report.progress import Display

    jobs = min(jobs, len(cells) // 2)
    found: dict[int, R] = {}
    with Display(1) as display:
        progress = display.run(label)
        progress.on_start(len(cells), 0)
        if jobs <= 1:
            for index, cell in enumerate(cells):
                found[index] = run(cell)
                progress.on_steps(1)
        else:
            start = "fork" if cores_to_fork_on() > 1 else "spawn"
            context = multiprocessing.get_context(start)
            with ProcessPoolExecutor(jobs, context, initializer=_begin_process) as pool:
                try:
                    with signals_held_back():
                        running = {pool.submit(run, cell): i for i, cell in enumerate(cells)}
                    for done in as_completed(running):
                        found[running[done]] = done.result()
                        progress.on_steps(1)
                except BrokenProcessPool:
                    raise RunFailed(
                        f"{label}: a process was killed, perhaps for lack of memory; close other "
                        f"programs, and run the command again"
                    ) from None
                except BaseException:  # Ctrl-C, too: nobody needs the other cells any more
                    for process in multiprocessing.active_children():
                        process.kill()
                    raise
        display.finish(progress)
    return [found[index] for index in range(len(cells))]


def _begin_process() -> None:
    """Limit this pool process to one thread, as there is a process for each core.

    The threads of the process that it was forked from do not exist here: torch would wait for them
    for ever.
    """
    import torch

    torch.set_num_threads(1)
    leave_signals_to_parent()


def cores_to_fork_on() -> int:
    """Return the number of cores, or 1 where this process cannot be forked safely.

    A forked process has everything that this one imported, which takes another one seconds. Locks
    that other threads hold would stay locked in it.
    """
    if sys.platform != "linux" or threading.active_count() > 1:
        return 1
    return min(usable_cores(), _JOBS_MAX)


def share_cores() -> None:
    """Keep torch's threads from delaying each other. Call this before its import.

    Torch has one for each core that it sees, also in a container with fewer. And they spin while
    they wait: with one busy program on two cores, a small model then trains fifteen times slower.
    """
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    if usable_cores() < visible_cores():
        os.environ.setdefault("OMP_NUM_THREADS", str(usable_cores()))


def beside(value: str, published: float | None) -> str:
    """Return a figure with the paper's in brackets, where there is one."""
    return value if published is None else f"{value} ({published:g})"


def print_findings(found: Sequence[Findings]) -> None:
    """Print tables of results, each with its remarks."""
    from gossamer.report.tables import plain_table, stdout_console

    console = stdout_console()
    for findings in found:
        columns = enumerate(zip(*findings.rows, strict=True))
        texts = {i for i, column in columns if any(_is_word(value) for value in column)}
        rows = [[_text(value) for value in row] for row in findings.rows]
        console.print(plain_table(findings.title, findings.headings, rows, texts=texts))
        for line in (*findings.remarks, ""):
            console.print(line, soft_wrap=True)


def _is_word(value: Value) -> bool:
    return isinstance(value, str) and not value[:1].isdigit()


def _text(value: Value) -> str:
    return "-" if value is None else value if isinstance(value, str) else f"{value:g}"
