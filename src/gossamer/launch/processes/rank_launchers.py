"""The tools that start a site's ranks, such as torchrun: their number, ports, reports and signals.

Slurm's `srun` answers SIGTERM by killing its tasks, and adds lines of its own to their log.
"""

import os
import re
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path

_TORCHRUN_REPORT = re.compile(r"^ +rank +: (\d+).*\n +exitcode +: (-?\d+)", re.MULTILINE)
_DEEPSPEED_REPORT = re.compile(r"\] exits with return code = (-?\d+)$")
_TORCHRUN = re.compile(r"\btorchrun\b|-m torch\.distributed\.(run|launch)\b")
_RANKS_OPTION = re.compile(
    r"(?:torchrun|distributed\.|accelerate|deepspeed).*?"
    r" --(?:nproc.per.node|num.processes|num_gpus)[ =](\S+)"
)
_EXCEPTION = re.compile(
    r"^(\[rank\d+\]: |)Traceback \(most recent call last\):\n(?:.*\n)*?\1(?!Traceback )(\w.*)",
    re.MULTILINE,
)
_ANSWER_S = 20.0


def with_free_port(words: Sequence[str], *, is_one_node: bool = False) -> list[str]:
    """Return a command line with a free port for a launcher whose jobs all take the same one.

    The user's own option comes later, and so wins. Several nodes must agree on theirs. Accelerate
    may have those in a file; it avoids a port in use, but not that of a job that starts with it.
    """
    match Path(words[0]).name, *words[1:]:
        case "deepspeed", *rest if "--no_ssh" not in rest:
            return [words[0], f"--master_port={_free_port()}", *rest]
        case "accelerate", "launch", *rest if is_one_node:
            return [*words[:2], f"--main_process_port={_free_port()}", *rest]
    return list(words)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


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


def ranks_started_by(words: Sequence[str], *, torchrun_default: int = 1) -> int | None:
    """Return how many ranks a command starts; None: one for each GPU, or it cannot be told."""
    line = " ".join(words)
    given = _RANKS_OPTION.search(line)
    if given:
        return int(given[1]) if given[1].isdecimal() else None
    if _TORCHRUN.search(line):
        return torchrun_default
    program = words[0]
    if line.startswith("uv run "):
        program = next((word for word in words[2:] if not word.startswith("-")), program)
    is_python = Path(program).name.startswith("python") or program.endswith(".py")
    is_plain_python = is_python and "accelerate" not in line
    return 1 if is_plain_python else None


def signal_tasks(srun_pid: int, number: int) -> bool:
    """Signal the job step that this `srun` runs; False if it has none, or Slurm does not answer."""
    job = os.environ.get("SLURM_JOB_ID", "").split()  # none, if `srun` has made its own
    host = re.escape(socket.gethostname().partition(".")[0])
    own = rf"^StepId=(\S+) .* SrunHost:Pid={host}(?:\.\S*)?:{srun_pid}\b"
    try:
        step = re.search(own, _output("scontrol", "--oneliner", "show", "step", *job), re.MULTILINE)
        if step is not None:
            # This fails for a job that Slurm is ending, whose tasks have the signal already.
            _output("scancel", f"--signal={number}", step[1])
    except OSError, subprocess.TimeoutExpired:
        return False
    return step is not None


def until_first_failure(output: str) -> str:
    """Return the output up to the failure of a task; what follows is of `srun` ending the rest."""
    failure = re.search(r"\nsrun: error: \S+ tasks? \S+ (.*)", output)
    if failure is None:
        return output
    if report := re.search(r"Root Cause .*?\n=+$", output[: failure.start()], re.DOTALL | re.M):
        return output[: report.end()]  # torchrun's, after which the other nodes begin to complain
    has_said_why = failure[1].startswith("Exited")  # not if "Killed" or "Out Of Memory"
    return output[: failure.start() if has_said_why else failure.end()].rstrip()


def _output(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=_ANSWER_S, check=False)
    return done.stdout
