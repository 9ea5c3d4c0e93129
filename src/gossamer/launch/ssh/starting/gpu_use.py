"""How many GPUs each site of a run over SSH uses, and the warnings about idle and shared ones."""

from collections import Counter
from functools import partial

from gossamer.launch.ssh.connection.node import Node, on_all, persistently
from gossamer.launch.ssh.host import gpus
from gossamer.notices import notify

_ALL_GPUS = "-- torchrun --standalone --nproc-per-node gpu train.py"


def report(sites: list[Node]) -> None:
    """Count the hosts' GPUs; say how many each site uses, and warn where that seems a mistake."""
    uses: dict[Node, gpus.GpuUse] = {}

    def survey(site: Node) -> None:
        uses[site] = site.call_host(gpus.survey, site.gpu_request(), site.record.remote)

    on_all(survey, sites)
    shares = [f"{site.label} {_share(uses[site])}" for site in sites]
    notify("gpus", f"GPUs: {', '.join(shares)}", severity="info")
    for site in sites:
        _warn_of_missing(site, uses[site])
    for host in dict.fromkeys(site.host for site in sites):
        _warn_of_host(host, [uses[site] for site in sites if site.host == host])


def check_pytorch(sites: list[Node]) -> None:
    """Warn of sites whose finished environment cannot compute on their GPUs."""
    on_all(partial(persistently, _check_pytorch), sites)


def _check_pytorch(site: Node) -> None:
    failure = site.call(gpus.try_pytorch, site.gpu_request(), site.record.passed_variables())
    if failure is not None:
        notify(
            "gpu_unusable",
            f"{site.label}: its PyTorch ({failure['pytorch']}) cannot use the GPU (driver "
            f"{failure['driver']}), so the program trains on the CPU or fails. Install a build for "
            f"that GPU and driver with --setup, or choose one with --activate. PyTorch says: "
            f"{failure['error']}",
        )


def _share(use: gpus.GpuUse) -> str:
    used, present = use["used"], use["present"]
    which = f" (GPU {','.join(used)})" if 0 < len(used) < len(present) else ""
    return f"uses {len(used)} of {len(present)}{which}" if present else "has none"


def _warn_of_missing(site: Node, use: gpus.GpuUse) -> None:
    request = site.gpu_request()
    wanted = len(request["positions"] or ())
    if request["count"] is not None and request["positions"] != []:
        wanted = request["count"]
    if use["present"] and wanted > len(use["used"]):
        problem = f"{site.label}: the command needs {wanted} GPUs, and gets {len(use['used'])}"
        notify("gpus_missing", f"{problem}; give fewer in the command, --gpus or `slots`")


def _warn_of_host(host: str, uses: list[gpus.GpuUse]) -> None:
    sites_by_gpu = Counter(gpu for use in uses for gpu in use["used"])
    present = uses[0]["present"]
    taken = uses[0]["taken"]
    idle = [gpu for gpu in present if gpu not in sites_by_gpu and gpu not in taken]
    if idle:
        problem = f"{host}: the command leaves {len(idle)} of {len(present)} GPUs idle"
        notify("gpus_idle", f"{problem}; a program uses all with `{_ALL_GPUS}`")
    shared = [gpu for gpu, count in sites_by_gpu.items() if count > 1]
    if shared:
        problem = f"{host}: its sites share GPU {', '.join(shared)}"
        notify("gpus_shared", f"{problem}; give it fewer sites, or each site fewer processes")
    for run in dict.fromkeys(taken[gpu] for gpu in sites_by_gpu if gpu in taken):
        contested = ", ".join(gpu for gpu in sites_by_gpu if taken.get(gpu) == run)
        problem = f"{host}: the run {run} already has GPU {contested}"
        notify("gpus_taken", f"{problem}; stop it, or choose others with --env {gpus.VISIBLE}")
