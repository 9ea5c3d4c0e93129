"""Shares of the CPU as Linux control groups, and what the threads in them use."""

import os
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

CGROUPS = Path("/sys/fs/cgroup")
PERIOD_US = 20_000  # a throttled host answers late by about half of this, so it is short
IO_COUNTERS = {"written": "write_bytes", "read": "rchar", "read_from_disk": "read_bytes"}
_SHELLS = ("sh", "bash")


class Thread(NamedTuple):
    """A thread's name and use at the last look."""

    process: str
    name: str
    cpu_s: float
    io_bytes: dict[str, int]


def _is_unified() -> bool:
    return (CGROUPS / "cgroup.controllers").exists()


def missing() -> str | None:
    """Return why there can be no shares here, or None."""
    if _is_unified():
        has_controller = "cpu" in (CGROUPS / "cgroup.subtree_control").read_text().split()
    else:
        has_controller = (CGROUPS / "cpu" / "cpu.cfs_quota_us").exists()
    return None if has_controller else f"needs the controller `cpu` in {CGROUPS}"


def process_kind(words: list[str]) -> str:
    """Return what a process is, by its command line: "program", "gossamer syncer", "sshd"..."""
    name = Path(words[0].partition(":")[0]).name
    if not name.startswith("python"):
        return "shell" if name in _SHELLS else name
    if "-m" in words[:3]:
        module, *arguments = words[words.index("-m") + 1 :]
        return " ".join([module, *arguments[:1]]) if module == "gossamer" else module
    return "program" if words[1:2] in (["train.py"], ["as_rival.py"]) else "other Python"


@dataclass
class CpuShare:
    """A control group. Its processes' descendants belong to it too.

    Attributes:
        folders: the group in each hierarchy that limits or counts CPU time.
        threads: all that `look` has seen, by the ids of their process and their own.
    """

    folders: list[Path]
    threads: dict[tuple[int, int], Thread] = field(default_factory=dict)

    def add(self, pid: int) -> None:
        for folder in self.folders:
            (folder / "cgroup.procs").write_text(str(pid))

    def pids(self) -> list[int]:
        return [int(word) for word in (self.folders[0] / "cgroup.procs").read_text().split()]

    def cpu_s(self) -> float:
        """Return the exact CPU time of all its processes so far."""
        if _is_unified():
            return int((self.folders[0] / "cpu.stat").read_text().split()[1]) / 1e6
        return int((self.folders[-1] / "cpuacct.usage").read_text()) / 1e9

    def look(self) -> None:
        """Note each thread's use. A process's own counters would include its ended children."""
        for pid in self.pids():
            with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                self._look_at(pid)

    def _look_at(self, pid: int) -> None:
        words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
        if not words[0]:  # it is ending
            return
        for task in Path(f"/proc/{pid}/task").iterdir():
            counters = dict(line.split(": ") for line in (task / "io").read_text().splitlines())
            io_bytes = {name: int(counters[key]) for name, key in IO_COUNTERS.items()}
            cpu_s = int((task / "schedstat").read_text().split()[0]) / 1e9
            name = "main" if task.name == str(pid) else (task / "comm").read_text().strip()
            self.threads[pid, int(task.name)] = Thread(process_kind(words), name, cpu_s, io_bytes)

    def cpu_by_thread(self, names: Mapping[int, str]) -> Counter[tuple[str, str]]:
        """Return the seconds by kind of process and thread; `names` are better ones, by id."""
        seconds: Counter[tuple[str, str]] = Counter()
        for (pid, thread_id), thread in self.threads.items():
            name = thread.name if thread_id == pid else names.get(thread_id, thread.name)
            seconds[thread.process, name.rstrip("0123456789_-")] += thread.cpu_s
        seconds["between two looks", "any"] = max(0, self.cpu_s() - seconds.total())
        return seconds


@contextmanager
def cpu_share(name: str, cores: float | None) -> Iterator[CpuShare]:
    """Yield a group that gets at most so many cores. Its processes must end before it does."""
    parents = [CGROUPS] if _is_unified() else [CGROUPS / "cpu", CGROUPS / "cpuacct"]
    folders = [parent.resolve() / f"race-{os.getpid()}-{name}" for parent in parents]
    share = CpuShare(list(dict.fromkeys(folders)))
    for folder in share.folders:
        folder.mkdir()
    try:
        if cores and _is_unified():
            (folders[0] / "cpu.max").write_text(f"{round(cores * PERIOD_US)} {PERIOD_US}")
        elif cores:
            (folders[0] / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (folders[0] / "cpu.cfs_quota_us").write_text(str(round(cores * PERIOD_US)))
        yield share
    finally:
        while share.pids():  # killed ones still free their memory
            time.sleep(0.1)
        for folder in share.folders:
            folder.rmdir()
