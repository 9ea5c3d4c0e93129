"""Lets the processes of one PyTorch process group act as a single worker (a site).

`GroupSite` implements the collective operations of `Site`. It adds gloo groups of its own, so that
long waits for other sites do not run into the timeout of the user's group.
"""

from __future__ import annotations

import atexit
import json
import os
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor

from gossamer.core.tensors.streams import used_here
from gossamer.errors import ConfigError, GossamerError, RunFailed
from gossamer.notices import notify
from gossamer.program.ranks.partitioned import Part, Partitioned, clipped, repartition
from gossamer.program.ranks.site import (
    ALONE,
    Extent,
    Section,
    Shapes,
    Site,
    described,
    elements_of,
    joined,
    local_part,
    placed,
    raisable,
    share_of,
    within_share,
    write_joined,
    write_through_share,
)
from gossamer.runtime.membership.protocol import LONGEST_BUSY_S
from gossamer.training import sharding
from gossamer.training.sharding.channels import connect_channels
from gossamer.training.sharding.placement import Placement, rows_of_rank

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

SIGN_EVERY_S = 10.0
CONNECTED_S = 30.0  # if the ranks take longer to connect, the user is advised to check gloo
_CHANNELS_TAG = 1  # `dist.send` has 0
_HEARTBEATS_TAG = 2
_FLAGS_TAG = 3
_LEFT = "work left to the leader"  # the key of `leave_to_leader`'s work in `ShardGroup.kept`


def site_of(group: dist.ProcessGroup | None) -> Site:
    """Return the `Site` for a process group, or the single-process site for None or one rank.

    Raises `ConfigError` if this process is not in the group.
    """
    if group is None:
        return ALONE
    if dist.get_rank(group) < 0:
        raise ConfigError("site: this process is not in the group; give the one that it trains in")
    if dist.get_world_size(group) == 1:
        return ALONE
    return GroupSite(group)


@contextmanager
def _connecting() -> Iterator[None]:
    """Give advice if gloo is slow to connect in this context; raise `RunFailed` if it fails.

    gloo listens at the address of the host name, which other machines often cannot reach although
    NCCL works. Some processes then fail, and the others wait for them.
    """
    given = os.environ.get("GLOO_SOCKET_IFNAME")
    setting = "not set" if given is None else repr(given)
    advice = (
        f"set GLOO_SOCKET_IFNAME on each machine to the network interface that leads to the "
        f"others, such as eth0; it is {setting} here"
    )
    waiting = threading.Timer(
        CONNECTED_S,
        partial(notify, "waits_for_ranks", severity="info"),
        [f"this process waits for the others of its site; if all have called gm.join, {advice}"],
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


@lru_cache(maxsize=256)
def _placement_of(shapes: Shapes, num_ranks: int) -> Placement:
    by_tensor = zip(*_share_sizes(shapes, num_ranks), strict=True)
    return Placement.joined(Placement.of(sizes, range(num_ranks)) for sizes in by_tensor)


@lru_cache(maxsize=256)
def _share_sizes(shapes: Shapes, num_ranks: int) -> list[list[int]]:
    """Return the number of elements in each shard, indexed by rank and then by tensor."""
    ranges = [_rows_of_ranks(shape, num_ranks) for shape in shapes]
    return [
        [by_rank[rank].stop - by_rank[rank].start for by_rank in ranges]
        for rank in range(num_ranks)
    ]


@cache
def _rows_of_ranks(shape: Extent, num_ranks: int) -> tuple[slice, ...]:
    """Return each rank's shard of a tensor or `Section`, as a slice of the flattened tensor."""
    if isinstance(shape, Section):
        return clipped(_rows_of_ranks(shape.shape, num_ranks), elements_of(shape))
    return tuple(rows_of_rank(shape, rank, num_ranks) for rank in range(num_ranks))


def _ranks_by_rows(mesh: DeviceMesh, placements: tuple[object, ...]) -> list[int] | None:
    """Return the ranks of a `DTensor` that is sharded by rows only; None for other placements."""
    from torch.distributed.tensor import Shard

    cuts = [cut for cut, size in zip(placements, mesh.shape, strict=True) if size > 1]
    is_by_rows = len(cuts) == 1 and type(cuts[0]) is Shard and cuts[0].is_shard(0)
    return mesh.mesh.flatten().tolist() if is_by_rows else None


@sharding.on_ranks
def _run_deferred_work(group: sharding.ShardGroup) -> float:
    work: Callable[[], float] = group.kept.pop(_LEFT)
    return work()


class GroupSite(Site):
    """The `Site` of several processes: a PyTorch process group that acts as one worker.

    The ranks wait for each other on the `channels` of a second group, which uses gloo. While rank 0
    waits for other sites, it sends keepalives there, and no timeout ends a long wait. If a process
    dies, its connections close, which ends the wait of the others.

    A third group carries the operations on sharded vectors, which other threads do at any time.

    With `fully_shard` over the whole site, each rank reads and writes its own local shards, and
    nothing is sent. Other tensors are gathered through the user's group, one at a time.
    """

    sign_every_s: float | None = SIGN_EVERY_S

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group
        self._ranks = dist.get_process_group_ranks(group)
        self.size = len(self._ranks)
        self.rank = self._ranks.index(dist.get_rank())
        self.is_leader = self.rank == 0
        # A group of some processes is created by these alone. PyTorch may reuse the name of a group
        # that was destroyed, so it is kept until the process ends.
        self._is_everybody = self.size == dist.get_world_size()
        with _connecting():
            self._control: dist.ProcessGroup | None = self._new_group()
            self._for_shards = self._new_group()
            self._channels = {}
            self._flags = {}
            if self.size > 1:
                self._channels = connect_channels(self._control, _CHANNELS_TAG)
                self._flags = connect_channels(self._control, _FLAGS_TAG)
                self.heartbeat_channels = connect_channels(self._control, _HEARTBEATS_TAG)
        # The group's store may outlast this site.
        self._token = self.broadcast(lambda: {"token": uuid.uuid4().hex})["token"]
        self._num_published = 0
        self._shards: sharding.ShardGroup | None = None  # from the first `combine` on
        self._checked: set[DeviceMesh] = set()  # membership tests only
        self._ranks_by_rows = cache(_ranks_by_rows)  # a mesh recomputes its ranks on each call

    def _new_group(self) -> dist.ProcessGroup:
        group = dist.new_group(
            self._ranks,
            timeout=timedelta(seconds=LONGEST_BUSY_S),
            backend="gloo",
            use_local_synchronization=not self._is_everybody,
        )
        assert isinstance(group, dist.ProcessGroup), "this rank is one of the group"
        return group

    def _holds_share(self, tensor: Tensor, shape: Extent | None = None) -> bool:
        """Return True if the tensor is already sharded by rows over the site's ranks.

        Reading or writing it then needs no communication. All ranks get the same result.
        """
        from torch.distributed.tensor import DTensor  # takes a while to import

        if isinstance(tensor, Partitioned):
            return tensor.ranges == _rows_of_ranks(tensor.shape, self.size)
        if not isinstance(tensor, DTensor) or (shape or tensor.shape) != tensor.shape:
            return False
        return self._ranks_by_rows(tensor.device_mesh, tensor.placements) == self._ranks

    @torch.no_grad()
    def read(self, tensor: Tensor, shape: tuple[int, ...] = ()) -> Tensor:
        from torch.distributed.tensor import DTensor

        if self._holds_share(tensor, shape):
            return local_part(tensor).reshape(-1)
        if isinstance(tensor, Partitioned):
            return self.read_all([tensor], (tensor.shape,))
        part = share_of(self, shape or tensor.shape)
        if not isinstance(tensor, DTensor):
            return tensor.data.reshape(-1)[part]
        local = local_part(tensor)
        mesh = tensor.device_mesh
        placements = tensor.placements
        self._check(mesh)
        if local.device.type != mesh.device_type:  # offloaded to host memory
            local = local.to(mesh.device_type)
        whole = DTensor.from_local(
            local, mesh, placements, run_check=False, shape=tensor.shape, stride=tensor.stride()
        ).full_tensor()
        return whole.data.reshape(-1)[part].clone()  # a view would keep the full tensor in memory

    def write(self, tensor: Tensor, values: Tensor, shape: tuple[int, ...] = ()) -> None:
        self.write_all([tensor], (tuple(shape or tensor.shape),), values.reshape(-1))

    def read_all(self, tensors: Sequence[Tensor], shapes: Shapes) -> Tensor:
        if isinstance(tensors[0], Partitioned) and not all(map(self._holds_share, tensors)):
            sizes = _share_sizes(shapes, self.size)[self.rank]
            shares = tensors[0].local.new_empty(sum(sizes))
            self._repartition(tensors, shapes, shares, writes=False)
            return shares
        section = shapes[0]
        if isinstance(section, Section):
            return self.read_all(tensors, (section.shape,))[within_share(self, section)]
        pairs: Iterator[tuple[Tensor, Any]] = zip(tensors, shapes, strict=True)
        return joined([self.read(tensor, shape) for tensor, shape in pairs])

    def moves_values(self, tensor: Tensor) -> bool:
        return isinstance(tensor, Partitioned) and not self._holds_share(tensor)

    def read_into(self, tensors: Sequence[Tensor], shapes: Shapes, out: Tensor) -> bool:
        is_alike = tensors[0].device == out.device and tensors[0].dtype is out.dtype
        if not is_alike or not any(map(self.moves_values, tensors)):
            return False
        self._repartition(tensors, shapes, out, writes=False)
        return True

    @torch.no_grad()
    def write_all(self, tensors: Sequence[Tensor], shapes: Shapes, values: Tensor) -> None:
        targets = [local_part(tensor) for tensor in tensors]
        if isinstance(tensors[0], Partitioned) and not all(map(self._holds_share, tensors)):
            self._repartition(tensors, shapes, values.to(targets[0]).contiguous(), writes=True)
            return
        if isinstance(shapes[0], Section):
            self._write_section(tensors[0], shapes[0], values)
            return
        if all(map(self._holds_share, tensors, shapes, strict=True)):
            write_joined(targets, values)
            return
        sizes = _share_sizes(shapes, self.size)
        padded = targets[0].new_empty(self.size, sum(sizes[0]))  # no share is longer than the first
        share = targets[0].new_zeros(sum(sizes[0]))
        share[: values.numel()].copy_(values)
        if share.numel():
            self._all_gather(padded, share)
        whole = padded.view(-1)  # of one tensor, only the last shares are shorter
        if len(tensors) > 1:
            rows = [
                padded[rank, : sum(numels)].split_with_sizes(numels)
                for rank, numels in enumerate(sizes)
            ]
            whole = torch.cat([part for parts in zip(*rows, strict=True) for part in parts])
        if not any(hasattr(tensor, "to_local") for tensor in tensors):
            write_joined(targets, whole)
            return
        for tensor, target in zip(tensors, targets, strict=True):
            target.copy_(local_part(placed(whole[: tensor.numel()].view(tensor.shape), tensor)))
            whole = whole[tensor.numel() :]

    def _write_section(self, tensor: Tensor, section: Section, values: Tensor) -> None:
        if type(tensor.data) is not Tensor or not tensor.is_contiguous():
            write_through_share(self, [tensor], section, values)
            return
        # Every rank has the whole tensor, as with DDP, and needs only the section from the others.
        shares = [tensor.data.view(-1)[rows] for rows in _rows_of_ranks(section, self.size)]
        shares[self.rank].copy_(values)
        self.copy_each([(share, rank) for rank, share in enumerate(shares)])

    def _repartition(
        self, tensors: Sequence[Any], shapes: Shapes, shares: Tensor, *, writes: bool
    ) -> None:
        """Copy `Partitioned` tensors into this rank's row shards `shares`; with `writes`, back."""
        sizes = _share_sizes(shapes, self.size)[self.rank]
        pairs = []
        for tensor, shape, share in zip(
            tensors, shapes, shares.split_with_sizes(sizes), strict=True
        ):
            held = Part(tensor.local, tensor.ranges)
            rows = Part(share, _rows_of_ranks(shape, self.size))
            pairs.append((rows, held) if writes else (held, rows))
        with self._peers_alive():
            repartition(pairs, self._group_for(shares) or self._group)

    def _all_gather(self, rows: Tensor, row: Tensor) -> None:
        with self._peers_alive():
            dist.all_gather(
                list(rows.view(torch.uint8)), row.view(torch.uint8), self._group_for(row)
            )

    def hold(self, values: Tensor, shape: torch.Size, like: Tensor | None) -> Tensor:
        from torch.distributed.tensor import DTensor

        if isinstance(like, DTensor) and shape == like.shape and self._holds_share(like):
            local = values.to(like.device).view(local_part(like).shape)
            mesh = like.device_mesh
            placements = like.placements
            return DTensor.from_local(
                local, mesh, placements, run_check=False, shape=shape, stride=like.stride()
            ).to(like.device)  # back from the mesh's device, if `like` is offloaded
        device: torch.device | str = "cpu"
        if like is not None:
            is_counter = shape.numel() == 1 and shape != like.shape
            if not is_counter:
                device = like.device
        whole = torch.empty(shape, dtype=values.dtype, device=device)
        self.write(whole, values)
        return placed(whole, like)

    def combine(self, shares: Tensor, shapes: Shapes, *, sets_device: bool = False) -> Tensor:
        shard = sharding.LocalShard(_placement_of(shapes, self.size), shares)
        group = self._shard_group(shares.device)
        if sets_device and group.device != shares.device:  # an adapter fits where its base did not
            group.device = shares.device
        return sharding.adopted(group, shard)

    def keep_for_shards(self, key: str, value: object) -> None:
        if self._shards is not None:
            self._shards.kept[key] = value

    def _shard_group(self, device: torch.device) -> sharding.ShardGroup:
        if self._shards is None:
            self._shards = sharding.ShardGroup(self._for_shards)
            self._shards.device = device
            # If the run is never entered: a thread that is in gloo would abort Python's exit.
            atexit.register(self._shards.close)
        return self._shards

    def divide(self, wholes: Sequence[tuple[Tensor, Shapes]]) -> list[Tensor]:
        group = self._shard_group(torch.device("cpu"))
        handles: list[sharding.ShardedTensor] = []  # alive until all ranks have their shards

        def place() -> dict[str, Any]:
            for whole, shapes in wholes:
                handles.append(sharding.placed(group, whole, _placement_of(shapes, self.size)))
            group.finish()
            return {"references": [handle.reference for handle in handles]}

        references = self.broadcast(place)["references"]
        shares = [used_here(group.shard(reference).local) for reference in references]
        self.sum([0.0])
        return shares

    def finish_arithmetic(self, device: torch.device) -> None:
        if self._shards is not None:
            self._shards.finish()

    def collect(self, tensor: Tensor) -> list[Tensor]:
        if self.is_leader:
            return [tensor, *map(self._receive_bytes, self._ranks[1:])]
        self._send_bytes(tensor, self._ranks[0])
        return []

    def hand_out(self, each: Sequence[Tensor]) -> Tensor:
        if not self.is_leader:
            return self._receive_bytes(self._ranks[0])
        for data, rank in zip(each[1:], self._ranks[1:], strict=True):
            self._send_bytes(data, rank)
        return each[0]

    def _send_bytes(self, data: Tensor, rank: int) -> None:
        with self._peers_alive():
            dist.send(torch.tensor([len(data)], device="cpu"), rank, self._control)
            dist.send(data, rank, self._control)

    def _receive_bytes(self, rank: int) -> Tensor:
        with self._peers_alive():
            length = torch.empty(1, dtype=torch.int64, device="cpu")
            dist.recv(length, rank, self._control)
            data = torch.empty(int(length), dtype=torch.uint8, device="cpu")
            dist.recv(data, rank, self._control)
        return data

    def copy_each(self, vectors: Sequence[tuple[Tensor, int]]) -> None:
        def begin(vector: Tensor, rank: int) -> Any:
            data = vector.view(torch.uint8)
            return dist.broadcast(data, self._ranks[rank], self._group_for(vector), async_op=True)

        with self._peers_alive():
            for transfer in [begin(vector, rank) for vector, rank in vectors if vector.numel()]:
                transfer.wait()

    def barrier(self) -> None:
        if self._shards is not None:
            self._shards.hand_over()
        self.sum([0.0])

    def _group_for(self, tensor: Tensor) -> dist.ProcessGroup | None:
        return self._control if tensor.is_cpu else self._group

    def _check(self, mesh: DeviceMesh) -> None:
        """Raise `ConfigError` if the device mesh includes ranks that are not in this site."""
        if mesh in self._checked:
            return
        if others := set(mesh.mesh.flatten().tolist()) - set(self._ranks):
            raise ConfigError(
                f"site: the model is spread over processes that are not in the group, such as rank "
                f"{min(others)}; give the group of all processes that train it together"
            )
        self._checked.add(mesh)

    def broadcast(self, work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        if not self.is_leader:
            (message,) = self._hear()
            error = raisable(message["error"])
            if error is not None:
                raise error
            value: dict[str, Any] = message["value"]
            return value
        try:
            value = work()
        except GossamerError as failure:
            self._tell({"value": {}, "error": described(failure)})
            raise
        self._tell({"value": value, "error": None})
        return value

    def publish(self, work: Callable[[], float]) -> float:
        store = dist.distributed_c10d._get_process_group_store(self._group)
        self._num_published += 1
        key = f"gossamer/{self._token}/{self._num_published}"
        if self.is_leader:
            value = work()
            store.set(key, repr(value))
            return value
        with self._peers_alive():
            store.wait([key], timedelta(seconds=LONGEST_BUSY_S))
            return float(store.get(key))

    def gather(self, value: Any) -> list[Any]:
        if self.is_leader:
            return [value, *self._hear()]
        self._tell(value)
        return []

    def announce(self, flag: bool) -> None:
        with self._peers_alive():
            for channel in self._flags.values():
                channel.send(bytes(flag))

    def announced(self) -> bool:
        with self._peers_alive():
            return bool(self._flags[0].receive())

    def leave_to_leader(self, work: Callable[[], float]) -> Callable[[], float]:
        group = self._shard_group(torch.device("cpu"))
        group.kept[_LEFT] = work
        self.sum([0.0])
        return lambda: sum(group.call(_run_deferred_work))

    def sum(self, values: Sequence[float]) -> list[float]:
        local = [float(value) for value in values]
        if self.is_leader:
            totals = [sum(column) for column in zip(local, *self._hear(), strict=True)]
            self._tell(totals)
        else:
            self._tell(local)
            (totals,) = self._hear()
        return totals

    def _tell(self, message: object) -> None:
        """Send a JSON message from rank 0 to all other ranks, or from another rank to rank 0."""
        data = json.dumps(message).encode()
        with self._peers_alive():
            for channel in self._channels.values():
                channel.send(data)

    def _hear(self) -> list[Any]:
        """Receive a JSON message from each other rank on rank 0, or from rank 0 on another rank."""
        with self._peers_alive():
            return [json.loads(channel.receive()) for channel in self._channels.values()]

    def close(self) -> None:
        for channels in (self._channels, self.heartbeat_channels, self._flags):
            for channel in channels.values():
                channel.close()
        # A program without `run.finish` may have destroyed all groups before its end.
        destroys = self._control is not None and self._is_everybody and dist.is_initialized()
        if destroys:  # first, as that ends the other ranks' waits, and rank 0 may still save
            dist.destroy_process_group(self._control)
            self._control = None
        if self._shards is not None:
            self._shards.close()
            atexit.unregister(self._shards.close)
        if destroys:
            dist.destroy_process_group(self._for_shards)
            del self._for_shards

    @contextmanager
    def _peers_alive(self) -> Iterator[None]:
        """Turn a communication error in this context into `RunFailed`: another rank has ended."""
        try:
            yield
        except (OSError, RuntimeError) as error:
            raise RunFailed(
                f"a process of this site has ended, or has left the run: {error}. Start the whole "
                f"site again, as `torchrun --max-restarts` does, and it rejoins"
            ) from error
