"""Where the processes of a launched run are started: on this machine, or on Ray's nodes."""

import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Literal

from gossamer.cluster.net.addresses import is_loopback, join_address, split_address
from gossamer.cluster.net.certs import is_private, issue
from gossamer.cluster.net.local_users import can_tell_users
from gossamer.cluster.settings import ClusterSettings
from gossamer.errors import ConfigError
from gossamer.launch.supervisor import Programs, Starter, start_here
from gossamer.utils.cgroups import usable_cores

On = Literal["local", "ray"]
Devices = Callable[[int], str | None]


@dataclass(frozen=True)
class Needs:
    """The resources that a run needs.

    Args:
        workers, syncers: how many of each.
        cpus: number of CPUs that Ray reserves for each process.
        gpus: the GPU count of each worker; None: all share the available ones.
        device: `train.device` of a recipe. Without `gpus`, Ray reserves the GPU that it names, and
            on one machine "auto" and "cuda" take the GPUs in turn.
    """

    workers: int
    syncers: int = 0
    cpus: int = 1
    gpus: int | None = None
    device: str = "cpu"

    def of(self, peer_id: int) -> Mapping[str, int]:
        """Return what Ray reserves for a peer id."""
        gpus = self.gpus if peer_id < self.workers else None
        return {"CPU": self.cpus, **({"GPU": gpus} if gpus else {})}


@dataclass(frozen=True)
class Resources:
    """The machines of a run.

    Args:
        listen: where the coordinator listens, HOST:PORT.
        certificates: folder with the certificates; None: plain text, on loopback only.
        starter: returns a `Starter`, given the run's programs and the coordinator's address.
        devices: returns a worker's CUDA_VISIBLE_DEVICES; None: unchanged.
        syncer_threads: a syncer's share of its machine's cores.
    """

    listen: str
    certificates: Path | None
    starter: Callable[[Programs, str], Starter]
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
                lambda programs, _: partial(start_here, programs),
                devices,
                max(1, usable_cores() // (needs.workers + needs.syncers)),
            )
        return
    from gossamer.launch.ray_backend import RayStarter, address_among, gpus_for, ray_cluster

    with ray_cluster() as ray:
        if needs.gpus is None:
            needs = replace(needs, gpus=gpus_for(ray, needs.device, at_once=needs.workers))
        listen = cluster.coordinator
        own = address_among(ray)
        if own is not None and is_loopback(split_address(listen)[0]):
            if listen != ClusterSettings().coordinator:
                raise ConfigError(
                    f"cluster.coordinator: the nodes of the Ray cluster cannot reach {listen}; "
                    f"leave it out, or name an address of this machine such as {own}:7700"
                )
            listen = join_address(own, 0)

        def starter(programs: Programs, coordinator: str) -> Starter:
            return RayStarter(
                ray,
                programs,
                needs=[needs.of(peer_id) for peer_id in range(needs.workers + needs.syncers)],
                address="127.0.0.1" if is_loopback(split_address(coordinator)[0]) else None,
            ).start

        needs_own = not is_private(split_address(listen)[0])
        with _certificates(cluster, folder, needs, needs_own=needs_own) as certificates:
            yield Resources(listen, certificates, starter, lambda peer_id: None, needs.cpus)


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
    """Return which GPUs of this machine each worker sees. Raises `ConfigError` for too few."""
    if needs.gpus is None and needs.device not in ("auto", "cuda"):
        return lambda peer_id: None
    import torch

    seen = os.environ.get("CUDA_VISIBLE_DEVICES")
    numbers = range(torch.cuda.device_count())
    devices = [str(n) for n in numbers] if seen is None else [d for d in seen.split(",") if d]
    if needs.gpus is None:
        return lambda peer_id: devices[peer_id % len(devices)] if len(devices) > 1 else None
    each = needs.gpus
    wanted = needs.gpus * needs.workers
    if wanted > len(devices):
        raise ConfigError(
            f"--gpus {each}: {needs.workers} workers need {wanted}, and this machine has "
            f"{len(devices)}; ask for fewer, or leave it out, and they share what there is"
        )
    return lambda peer_id: ",".join(devices[peer_id * each : (peer_id + 1) * each])
