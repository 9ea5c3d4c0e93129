"""Watches the processes of a run: their CPU time and memory, and the run's time limit."""

import shlex
import signal
import subprocess
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

import psutil

LOOK_EVERY_S = 0.5
OBSERVED_FROM_S = 3.0  # of a process's age, as a profiler needs a Python that has started
OBSERVER_ENDS_IN_S = 10.0
WORKING_ROLES = ("site", "syncer")


@dataclass
class Usage:
    """What a run's processes have used, by their roles.

    Attributes:
        peak_bytes: the largest sum of their resident memory; "working" is sites and syncers.
        cpu_s: the wall clock at each look, with their CPU time until then.
    """

    peak_bytes: Counter[str] = field(default_factory=Counter)
    cpu_s: list[tuple[float, Counter[str]]] = field(default_factory=list)

    def cores(self, role: str, from_s: float, until_s: float) -> float | None:
        """Return the cores that a role has kept busy in a period; None if it is too short."""
        looks = [(at_s, used[role]) for at_s, used in self.cpu_s if from_s <= at_s <= until_s]
        if len(looks) < 2:
            return None
        return (looks[-1][1] - looks[0][1]) / (looks[-1][0] - looks[0][0])


class Observers:
    """A user's command beside each site and syncer, such as a profiler."""

    def __init__(self, command: str | None, folder: Path | None) -> None:
        self._command = command
        self._folder = folder
        self._started: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for observer in self._started.values():
            try:
                observer.wait(OBSERVER_ENDS_IN_S)
            except subprocess.TimeoutExpired:
                observer.kill()
                observer.wait()

    def note(self, process: psutil.Process, role: str) -> None:
        """Start the command for a process, unless it has one."""
        if self._command is None or self._folder is None or process.pid in self._started:
            return
        if role in WORKING_ROLES and time.time() - process.create_time() > OBSERVED_FROM_S:
            stem = self._folder / f"{role}-{process.pid}"
            words = [word.format(pid=process.pid, stem=stem) for word in shlex.split(self._command)]
            with stem.with_suffix(".log").open("wb") as log:
                self._started[process.pid] = subprocess.Popen(words, stdout=log, stderr=log)


def role_of(words: list[str]) -> str:
    """Return "site", "syncer" or "other" for a command line."""
    if words[1:4] == ["-m", "gossamer", "syncer"]:
        return "syncer"
    is_program = len(words) > 1 and Path(words[1]).parent.name == "programs"
    return "site" if is_program else "other"


def watch(
    process: subprocess.Popen[bytes], limit_s: float, observers: Observers
) -> tuple[int | None, Usage]:
    """Wait for a process; return its exit code, or None at the limit, and its family's usage."""
    root, usage, ends_s = psutil.Process(process.pid), Usage(), time.monotonic() + limit_s
    used: dict[int, tuple[str, float]] = {}
    try:
        while process.poll() is None and time.monotonic() < ends_s:
            resident, cpu_s = Counter[str](), Counter[str]()
            for member in _family(root):
                with suppress(psutil.Error):
                    if words := member.cmdline():  # a process that is ending has none
                        role = role_of(words)
                        used[member.pid] = role, sum(member.cpu_times()[:2])
                        resident[role] += member.memory_info().rss
                        observers.note(member, role)
            for role, seconds in used.values():
                cpu_s[role] += seconds
            resident["working"] = sum(resident[role] for role in WORKING_ROLES)
            usage.peak_bytes |= resident
            usage.cpu_s.append((time.time(), cpu_s))
            with suppress(subprocess.TimeoutExpired):
                process.wait(LOOK_EVERY_S)
        return process.poll(), usage
    finally:
        if process.poll() is None:
            _abort(_family(root))
            process.wait()


def _family(root: psutil.Process) -> list[psutil.Process]:
    try:
        return [root, *root.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []


def _abort(family: list[psutil.Process]) -> None:
    """End processes; the first signal makes each print the stacks of its threads."""
    for number in (signal.SIGABRT, signal.SIGKILL):
        for member in reversed(family):
            with suppress(psutil.NoSuchProcess):
                member.send_signal(number)
        time.sleep(1)
