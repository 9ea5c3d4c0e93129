"""The tools that start a site's ranks, torchrun and `deepspeed`: their ports and their reports."""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from pathlib import Path

_TORCHRUN_REPORT = re.compile(r"^ +rank +: (\d+).*\n +exitcode +: (-?\d+)", re.MULTILINE)
_DEEPSPEED_REPORT = re.compile(r"\] exits with return code = (-?\d+)$")
_EXCEPTION = re.compile(
    r"^(\[rank\d+\]: |)Traceback \(most recent call last\):\n(?:.*\n)*?\1(?!Traceback )(\w.*)",
    re.MULTILINE,
)


def with_free_port(words: Sequence[str]) -> list[str]:
    """Return a command line with a free port for `deepspeed`, whose jobs all take the same one.

    The user's `--master_port` comes later, and so wins. Nodes (`--no_ssh`) must agree on theirs.
    """
    if Path(words[0]).name != "deepspeed" or "--no_ssh" in words:
        return list(words)
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return [words[0], f"--master_port={probe.getsockname()[1]}", *words[1:]]


def failed_rank(output: str) -> tuple[str, int, str] | None:
    """Return a rank's name, exit code and exception, if the output ends with its failure."""
    if found := _DEEPSPEED_REPORT.search(output):  # it names the last rank, whichever has failed
        raised = _EXCEPTION.findall(output)
        first = next((prefix for prefix, _ in raised if prefix), "")
        return "a rank", int(found[1]), dict(raised).get(first, "")
    before, _, report = output.rpartition("Root Cause (first observed failure):")
    found = _TORCHRUN_REPORT.search(report)
    is_last = report.endswith("===") or "CalledProcessError" in report  # of a tool around torchrun
    if found is None or not is_last:
        return None
    # PyTorch puts the rank in front of each line of an uncaught exception.
    errors = re.findall(rf"^\[rank{found[1]}\]: (\S.*)", before, re.MULTILINE)
    return f"rank {found[1]}", int(found[2]), errors[-1] if errors else ""
