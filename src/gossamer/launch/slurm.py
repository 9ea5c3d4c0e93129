"""Programs under Slurm's `srun`, which answers SIGTERM by killing them, and adds to their log."""

import os
import re
import socket
import subprocess

_ANSWER_S = 20.0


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
