"""A site of several processes: those of one PyTorch process group."""

from __future__ import annotations

import json
import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor

from gossamer.cluster.join.site import (
    ALONE,
    Site,
    described,
    is_same_memory,
    local_part,
    placed,
    raisable,
)
from gossamer.errors import ConfigError, GossamerError, RunFailed
from gossamer.membership.protocol import LONGEST_BUSY_S

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

SIGN_EVERY_S = 10.0
CONNECTED_S = 30.0  # within which processes that have all called `gm.join` find each other

_log = logging.getLogger(__name__)


def site_of(group: dist.ProcessGroup | None) -> Site:
    """Return the site of a process group. Raises `ConfigError` if this process is not in it."""
    if group is None:
        return ALONE
    if dist.get_rank(group) < 0:
        raise ConfigError("site: this process is not in the group; give the one that it trains in")
    if dist.get_world_size(group) == 1:
        return ALONE
    return GroupSite(group)


@contextmanager
def _connecting() -> Iterator[None]:
    """Explain a gloo group that fails to connect, or takes long. Raises `RunFailed`.

    gloo listens at the address of the host name, which other machines often cannot reach although
    NCCL works. Some processes then fail, and the others wait for them.
    """
    given = os.environ.get("GLOO_SOCKET_IFNAME")
    advice = (
        f"set GLOO_SOCKET_IFNAME on each machine to the network interface that leads to the "
        f"others, such as eth0; it is {'not set' if given is None else repr(given)} here"
    )
    waiting = threading.Timer(
        CONNECTED_S,
        _log.warning,
        ["this process waits for the others of its site; if all have called gm.join, %s", advice],
    )
    waiting.start()
    try:
        yield
    except RuntimeError as error:
        raise RunFailed(
            f"the processes of this site cannot connect by gloo ({' '.join(str(error).split())}); "
            f"{advice}"
        ) from error
    finally:
        waiting.cancel()


class GroupSite:
    """The processes of a process group; its first one speaks for the site. See `Site`.

    They wait for each other in a second group, which uses gloo. There the process that waits for
    the other sites sends a keepalive at short intervals, and no watchdog ends a long wait. If a
    process dies, its connections close, which ends the wait of the others.

    Parameters are sent through the group that trains them, one at a time.
    """

    sign_every_s: float | None = SIGN_EVERY_S

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group
        self._ranks = dist.get_process_group_ranks(group)
        self.size = len(self._ranks)
        self.speaks = dist.get_rank() == self._ranks[0]
        # A group of some processes is created by these alone. PyTorch may reuse the name of a group
        # that was destroyed, so it is kept until the process ends.
        self._is_everybody = self.size == dist.get_world_size()
        with _connecting():
            self._control: dist.ProcessGroup | None = dist.new_group(
                self._ranks,
                timeout=timedelta(seconds=LONGEST_BUSY_S),
                backend="gloo",
                use_local_synchronization=not self._is_everybody,
            )
        self._checked: set[DeviceMesh] = set()  # membership tests only

    def share(self, numel: int) -> slice:
        return slice(0, numel if self.speaks else 0)

    @torch.no_grad()
    def read(self, own: Tensor, part: slice) -> Tensor:
        from torch.distributed.tensor import DTensor  # takes a while to import

        if isinstance(own, DTensor):
            mesh, placements = own.device_mesh, own.placements
            self._check(mesh)
            local = own.to_local()
            if local.device.type != mesh.device_type:  # offloaded to host memory
                local = local.to(mesh.device_type)
            shape, stride = own.shape, own.stride()
            own = DTensor.from_local(
                local, mesh, placements, run_check=False, shape=shape, stride=stride
            ).full_tensor()
        return own.data.reshape(-1)[part]

    @torch.no_grad()
    def write(self, own: Tensor, part: slice, values: Tensor) -> None:
        target = local_part(own)
        is_direct = target.shape == own.shape and target.is_contiguous()
        whole = target if is_direct else torch.empty(own.shape, dtype=own.dtype, device=own.device)
        flat = whole.view(-1)
        if self.speaks and not is_same_memory(flat[part], values):
            flat[part].copy_(values)
        self._broadcast_tensor(flat)
        if not is_direct:
            target.copy_(local_part(placed(whole, own)))

    def hold(self, values: Tensor, shape: torch.Size, like: Tensor | None) -> Tensor:
        is_counter = like is None or (shape.numel() == 1 and shape != like.shape)
        device = "cpu" if like is None or is_counter else like.device
        whole = torch.empty(shape, dtype=values.dtype, device=device)
        self.write(whole, self.share(whole.numel()), values.reshape(-1))
        return placed(whole, like)

    def _check(self, mesh: DeviceMesh) -> None:
        """Raise `ConfigError` where processes of other sites hold a part of the model."""
        if mesh in self._checked:
            return
        if others := set(mesh.mesh.flatten().tolist()) - set(self._ranks):
            raise ConfigError(
                f"site: the model is spread over processes that are not in the group, such as rank "
                f"{min(others)}; give the group of all processes that train it together"
            )
        self._checked.add(mesh)

    def _broadcast_tensor(self, flat: Tensor) -> None:
        """Broadcast a contiguous tensor from the process that speaks to the site's others."""
        if flat.numel():
            group = self._control if flat.device.type == "cpu" else self._group
            with self._peers_alive():
                dist.broadcast(flat.view(torch.uint8), src=self._ranks[0], group=group)

    def broadcast(self, work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        if not self.speaks:
            length = torch.empty(1, dtype=torch.int64, device="cpu")
            self._broadcast_tensor(length)
            text = torch.empty(int(length), dtype=torch.uint8, device="cpu")
            self._broadcast_tensor(text)
            message = json.loads(bytes(text.tolist()))
            if (error := raisable(message["error"])) is not None:
                raise error
            value: dict[str, Any] = message["value"]
            return value
        try:
            value = work()
            failure = None
        except GossamerError as error:
            value = {}
            failure = error
        message = {"value": value, "error": None if failure is None else described(failure)}
        text = torch.frombuffer(bytearray(json.dumps(message).encode()), dtype=torch.uint8)
        self._broadcast_tensor(torch.tensor([len(text)], device="cpu"))
        self._broadcast_tensor(text)
        if failure is not None:
            raise failure
        return value

    def sum(self, values: Sequence[float]) -> list[float]:
        total = torch.tensor(values, dtype=torch.float64, device="cpu")
        with self._peers_alive():
            dist.all_reduce(total, group=self._control)
        return total.tolist()

    def close(self) -> None:
        # A program without `run.finish` may have destroyed all groups before its end.
        if self._control is not None and self._is_everybody and dist.is_initialized():
            dist.destroy_process_group(self._control)
            self._control = None

    @contextmanager
    def _peers_alive(self) -> Iterator[None]:
        """Raise `RunFailed` if another process of the site has ended."""
        try:
            yield
        except RuntimeError as error:
            raise RunFailed(
                f"a process of this site has ended, or has left the run: {error}. Start the whole "
                f"site again, as `torchrun --max-restarts` does, and it rejoins"
            ) from error
