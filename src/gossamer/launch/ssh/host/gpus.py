"""A host's GPUs: how many it has, which ones a site sees, and which ones runs have taken."""

import json
import os
import subprocess
from pathlib import Path
from typing import TypedDict

from gossamer.launch.ssh.host import environment
from gossamer.launch.ssh.host.folders import HOST_NAME, is_running, root, write_private

VISIBLE = "CUDA_VISIBLE_DEVICES"
_TAKEN = f"{HOST_NAME}.gpus"  # in a site's folder
_LISTING_S = 30.0
_TRIAL_S = 300.0  # a first import from a network disk takes minutes
# `is_available` would miss a build without kernels for this GPU.
_TRIAL = """
import torch
build = f"for CUDA {torch.version.cuda}" if torch.version.cuda else "without CUDA"
print(torch.__version__, build, flush=True)
try:
    torch.ones(1, device="cuda").add(1).item()
except Exception as error:
    raise SystemExit(str(error).strip().partition("\\n")[0])
"""


class GpuRequest(TypedDict):
    """A site's wish for GPUs.

    Args:
        positions: of those that it sees, among the host's; None: its `share_of` them.
        place, sites: its number among the host's sites, and how many these are.
        count: how many of them its command uses; None: all.
        visible: the value of CUDA_VISIBLE_DEVICES that the user has passed with --env.
    """

    positions: list[int] | None
    place: int
    sites: int
    count: int | None
    visible: str | None


class GpuUse(TypedDict):
    """The host's GPUs, those that a site would use, and the runs that have some, by GPU."""

    present: list[str]
    used: list[str]
    taken: dict[str, str]


class GpuFailure(TypedDict):
    """The versions of a PyTorch that cannot compute on a GPU, and of the driver, and its error."""

    pytorch: str
    driver: str
    error: str


def names_in(visible: str) -> list[str]:
    """Return the GPUs in a value of CUDA_VISIBLE_DEVICES."""
    return [name for name in visible.split(",") if name not in ("", "-1")]


def share_of(gpus: list[str], place: int, sites: int, ranks: int | None) -> list[str]:
    """Return the GPUs of one of a machine's sites, if the user has given no number.

    The sites get equal parts, and at least one GPU for each of their `ranks`, if that number is
    known. With too few GPUs for that, they take them in turn.
    """
    each = min(len(gpus), max(len(gpus) // sites, ranks or 1))
    return [gpus[(place * each + number) % len(gpus)] for number in range(each)]


def survey(request: GpuRequest, own_run: str) -> GpuUse:
    """Return how a site of a run, PROJECT/RUN, would use this host's GPUs."""
    taken: dict[str, str] = {}
    for note in sorted(root().glob(f"*/*/*/{_TAKEN}")):
        run = note.parents[1]
        if run != root() / own_run and is_running(note.parent):
            taken |= dict.fromkeys(json.loads(note.read_bytes()), run.name)
    present = _present(request)
    return GpuUse(present=present, used=_used(request, present), taken=taken)


def take(folder: Path, request: GpuRequest) -> dict[str, str]:
    """Note the GPUs that a site uses, and return the variables that confine it."""
    present = _present(request)
    write_private(folder / _TAKEN, json.dumps(_used(request, present)))
    positions = request["positions"]
    if positions is None:
        seen = _seen(request, present)
        return {} if seen == present else {VISIBLE: ",".join(seen)}
    allowed = _allowed(request)
    seen = list(map(str, positions)) if allowed is None else _at(positions, allowed)
    return {
        VISIBLE: ",".join(seen),
        "PET_NPROC_PER_NODE": str(max(1, len(positions))),  # torchrun's default
    }


def try_pytorch(folder: Path, request: GpuRequest, variables: dict[str, str]) -> GpuFailure | None:
    """Compute on a site's first GPU, if it has any, in its environment; return what has failed."""
    used = _used(request, _present(request))
    if not used:
        return None
    try:
        done = subprocess.run(
            [environment.python_of(folder), "-Pc", _TRIAL],
            env=os.environ | variables | {VISIBLE: used[0]},
            input="",
            capture_output=True,
            errors="replace",
            timeout=_TRIAL_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return GpuFailure(pytorch="unknown", driver=_driver(), error="it hangs")
    if done.returncode == 0:
        return None
    return GpuFailure(
        pytorch=_last_line(done.stdout), driver=_driver(), error=_last_line(done.stderr)
    )


def _driver() -> str:
    return _last_line(_nvidia_smi("--query-gpu=driver_version", "--format=csv,noheader"))


def _last_line(output: str) -> str:
    return output.strip().rpartition("\n")[2] or "unknown"


def _nvidia_smi(*options: str) -> str:
    """Return the output of nvidia-smi; "" if it is missing or fails."""
    try:
        output = subprocess.check_output(["nvidia-smi", *options], input=b"", timeout=_LISTING_S)
    except OSError, subprocess.SubprocessError:
        return ""
    return output.decode(errors="replace")


def _allowed(request: GpuRequest) -> list[str] | None:
    """Return the GPUs to which the user or the host's settings confine all sites; None: none do."""
    visible = os.environ.get(VISIBLE) if request["visible"] is None else request["visible"]
    return None if visible is None else names_in(visible)


def _present(request: GpuRequest) -> list[str]:
    allowed = _allowed(request)
    if allowed is not None:
        return allowed
    count = sum(line.startswith("GPU ") for line in _nvidia_smi("-L").splitlines())
    return [str(number) for number in range(count)]


def _seen(request: GpuRequest, present: list[str]) -> list[str]:
    if request["positions"] is None:
        return share_of(present, request["place"], request["sites"], request["count"])
    return _at(request["positions"], present)


def _used(request: GpuRequest, present: list[str]) -> list[str]:
    return _seen(request, present)[: request["count"]]


def _at(positions: list[int], gpus: list[str]) -> list[str]:
    return [gpus[position] for position in positions if position < len(gpus)]
