"""A run's times and costs, from what its hosts have recorded."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import mean
from typing import Any

from cpu_shares import IO_COUNTERS, CpuShare
from race_runs import CORES, HOSTS, Result

_LOOP = ("program", "main")
_LOGINS = ("sshd", "sshd-session", "rsync")  # which each system needs

Marks = Sequence[Mapping[str, Any]]  # a host's lines of the program's `Stopwatch`


def times_of(hosts: Sequence[Marks], began_s: float, ended_s: float) -> Result:
    """Return a run's seconds, those before any step and after all, and the first host's steps."""
    first_host = hosts[0]
    steps_s = [
        mark["at_s"] - before["at_s"]
        for before, mark in pairwise(first_host)
        if mark["kind"] == "step"
    ]
    all_s = [mark["at_s"] for marks in hosts for mark in marks]
    return {
        "seconds": round(ended_s - began_s, 1),
        "start_s": round(min(all_s) - began_s, 1),
        "end_s": round(ended_s - max(all_s), 1),
        "steps": len(steps_s),
        "step_s": round(mean(steps_s[1:] or steps_s), 3),  # the first waits for all hosts
        "starts": [sum(mark["kind"] == "begun" for mark in marks) for marks in hosts],
    }


def divided_step_s(marks: Marks) -> float:
    """Return the time of one machine's steps with only their last micro-batch, as on each host."""
    steps_s = [
        mark["at_s"] - last["at_s"] - mark["accumulated_s"] for last, mark in pairwise(marks)
    ]
    return round(mean(steps_s[1:] or steps_s), 3)


def core_speed(result: Result, alone: Result) -> float | None:
    """Return the cores' speed around a run, as a multiple of that in one machine's run."""
    if "micro_batch_cpu_s" not in result:
        return None
    accumulated_s = alone["step_s"] - alone["divided_step_s"]
    micro_batch_s = alone.get("micro_batch_s", accumulated_s / (HOSTS - 1))
    return float(CORES * micro_batch_s / mean(result["micro_batch_cpu_s"]))


def own_share(seconds: Mapping[tuple[str, str], float]) -> float:
    """Return the share of CPU time, by process and thread, that the program alone would not need.

    It leaves out what Gossamer does in the program's main thread.
    """
    own = (each for key, each in seconds.items() if key != _LOOP and key[0] not in _LOGINS)
    return sum(own) / sum(seconds.values())


def _nested(seconds: Counter[tuple[str, str]]) -> dict[str, dict[str, float]]:
    nested: dict[str, dict[str, float]] = {}
    for (process, thread), cpu_s in seconds.most_common():
        if round(cpu_s, 1):
            nested.setdefault(process, {})[thread] = round(cpu_s, 1)
    return nested


def costs_of(shares: Sequence[CpuShare], hosts: Iterable[Marks], parameters: int) -> Result:
    """Return the hosts' CPU seconds, and their bytes of files for each parameter and host."""
    names = {
        int(thread_id): name
        for marks in hosts
        for mark in marks
        for thread_id, name in mark["threads"].items()
    }
    seconds = sum((share.cpu_by_thread(names) for share in shares), Counter())
    threads = [thread for share in shares for thread in share.threads.values()]
    io_bytes = {name: sum(thread.io_bytes[name] for thread in threads) for name in IO_COUNTERS}
    return {
        "own_cpu_share": round(own_share(seconds), 3),
        "cpu_s": _nested(seconds),
        "cpu_s_by_host": [round(share.cpu_s(), 1) for share in shares],
        "bytes_per_parameter": {
            name: round(count / parameters / len(shares), 1) for name, count in io_bytes.items()
        },
    }
