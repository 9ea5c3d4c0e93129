"""Where the processes of a launched run are started: on this machine, or on Ray's nodes."""

import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from gossamer.cluster.net.addresses import is_loopback, join_address, reachable, split_address
from gossamer.cluster.net.certs import is_private, issue
from gossamer.cluster.net.local_users import can_tell_users
from gossamer.cluster.settings import ClusterSettings
from gossamer.core.process.cgroups import usable_cores
from gossamer.errors import ConfigError
from gossamer.launch.processes.child import Child
from gossamer.launch.processes.supervisor import Place
from gossamer.launch.ssh.host.gpus import VISIBLE, names_in, share_of
from gossamer.notices import notify

On = Literal["local", "ray"]
Devices = Callable[[int], str | None]


@dataclass(frozen=True)
class Needs:
    """The resources that a run needs.

    Args:
        workers, syncers: how many of each.
        cpus: number of CPUs that Ray reserves for each process.
        gpus: the GPU count of each worker; None: `device` and `ranks` decide.
        device: `train.device` of a recipe; "auto" for a program. With "auto" and "cuda", workers
            get different GPUs if there are enough. Ray reserves the GPU that any other names.
        ranks: the processes of each worker; None if its command does not show that.
    """

    workers: int
    syncers: int = 0
    cpus: int = 1
    gpus: int | None = None
    device: str = "cpu"
    ranks: int | None = 1

    def by_name(self) -> dict[str, Mapping[str, int]]:
        """Return what Ray reserves for each process."""
        cpus = {"CPU": self.cpus}
        gpus = {"GPU": self.gpus} if self.gpus else {}
        workers = {f"worker {index}": cpus | gpus for index in range(self.workers)}
        return {**workers, **{f"syncer {index}": cpus for index in range(self.syncers)}}


@dataclass(frozen=True)
class Resources:
    """The machines of a run.

    Args:
        listen: where the coordinator listens, HOST:PORT.
        certificates: folder with the certificates; None: plain text, on loopback only.
        start: starts a worker or a syncer on one of the machines.
        devices: returns a worker's CUDA_VISIBLE_DEVICES; None: unchanged.
        syncer_threads: a syncer's share of its machine's cores.
    """

    listen: str
    certificates: Path | None
    start: Place
    devices: Devices
    syncer_threads: int = 1


@contextmanager
def resources_of(
    on: On, needs: Needs, cluster: ClusterSettings, folder: Path
) -> Iterator[Resources]:
    """Yield the machines for a run that keeps its files in `folder`. Raises `ConfigError`."""
    if on == "local":
        devices = _assign_gpus(needs)
        needs_own = not can_tell_users()
        with _certificates(cluster, folder, needs, needs_own=needs_own) as certificates:
            yield Resources(
                cluster.coordinator,
                certificates,
                Child.start,
                devices,
                max(1, usable_cores() // (needs.workers + needs.syncers)),
            )
        return
    from gossamer.launch.processes.ray_backend import (
        RayStarter,
        address_among,
        gpus_for,
        ray_cluster,
    )

    with ray_cluster() as ray:
        if needs.gpus is None:
            gpus = gpus_for(ray, needs.device, at_once=needs.workers, ranks=needs.ranks or 1)
            needs = replace(needs, gpus=gpus)
        listen = cluster.coordinator
        own = address_among(ray)
        if own is not None and is_loopback(split_address(listen)[0]):
            if listen != ClusterSettings().coordinator:
                raise ConfigError(
                    f"cluster.coordinator: the nodes of the Ray cluster cannot reach {listen}; "
                    f"leave it out, or name an address of this machine such as {own}:7700"
                )
            listen = join_address(own, 0)
        address = "127.0.0.1" if is_loopback(split_address(reachable(listen))[0]) else None
        starter = RayStarter(ray, needs=needs.by_name(), address=address)
        needs_own = not is_private(split_address(listen)[0])
        with _certificates(cluster, folder, needs, needs_own=needs_own) as certificates:
            yield Resources(listen, certificates, starter.start, lambda peer_id: None, needs.cpus)


@contextmanager
def _certificates(
    cluster: ClusterSettings, folder: Path, needs: Needs, *, needs_own: bool
) -> Iterator[Path | None]:
    """Yield the user's certificates, or else the launch's own if it needs any.

    Its own are removed at its end, as a run's folder is passed on.
    """
    if cluster.certificates is not None or not needs_own:
        yield None if cluster.certificates is None else Path(cluster.certificates)
        return
    own = folder.resolve() / "certs"
    issue(own, needs.workers, num_syncers=needs.syncers, extend=own.is_dir())
    try:
        yield own
    finally:
        shutil.rmtree(own)


def _assign_gpus(needs: Needs) -> Devices:
    """Return which GPUs of this machine each worker sees, and tell the user.

    Raises `ConfigError` if there are too few for `needs.gpus`.
    """
    if needs.gpus is None and needs.device not in ("auto", "cuda"):
        return lambda peer_id: None
    present, each, workers = _present_gpus(), needs.gpus, range(needs.workers)
    if each is None:
        shares = [share_of(present, worker, needs.workers, needs.ranks) for worker in workers]
    elif each * needs.workers <= len(present):
        shares = [present[worker * each : (worker + 1) * each] for worker in workers]
    else:
        raise ConfigError(
            f"--gpus {each}: {needs.workers} workers need {each * needs.workers}, and this machine "
            f"has {len(present)}; ask for fewer, or leave it out, and they share what there is"
        )
    if each is None and shares[0] == present:
        return lambda peer_id: None
    visible = [",".join(share) for share in shares]
    if any(visible):
        named = (f"worker {worker} sees GPU {gpus}" for worker, gpus in enumerate(visible))
        notify("gpus", f"GPUs: {', '.join(named)}", severity="info")
    return visible.__getitem__


def _present_gpus() -> list[str]:
    """Return this machine's GPUs that the run may use, as CUDA_VISIBLE_DEVICES names them."""
    if (visible := os.environ.get(VISIBLE)) is not None:
        return names_in(visible)
    import torch

    return [str(number) for number in range(torch.cuda.device_count())]
