"""Copies payloads between a process's device and host memory, outside the event loop.

Copying a large model's vector takes seconds. It is part of the transfer: the message is announced
first and both ends keep signalling progress, so that nobody times out meanwhile. The sender does
not write to a payload until it is delivered, so it may be read late. Methods and tapes see nothing
of this.
"""

import asyncio
import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial

import torch
from torch import Tensor

from gossamer.comm.context import Outgoing
from gossamer.comm.state import shard_to_device
from gossamer.runtime.context import in_host_memory
from gossamer.training.devices import SideStream, device_thread, thread_setup, to_device, to_host
from gossamer.training.sharding import (
    LocalShard,
    ShardedTensor,
    ShardGroup,
    gathered,
    on_ranks,
    posted,
)

LONG_PAYLOAD = 1 << 16  # values; fewer are copied in less time than another thread takes to begin


class Copy:
    """A lazy copy of a payload: started on first use, and cancelled when this object is dropped.

    Args:
        begin: starts the copy in a thread.

    Attributes:
        sharded: if the payload lies on the ranks of a site, itself in their host memory.
    """

    def __init__(self, begin: Callable[[], Future[Tensor]]) -> None:
        self._begin = begin
        self.sharded: Tensor | Copy | None = None
        self._made: asyncio.Future[Tensor] | None = None

    @property
    def has_begun(self) -> bool:
        """Return whether the copy was started."""
        return self._made is not None or (isinstance(self.sharded, Copy) and self.sharded.has_begun)

    async def made(self, period_s: float, meanwhile: Callable[[], Awaitable[None]]) -> Tensor:
        """Return the copy; until it is made, call `meanwhile` after each period."""
        if self._made is None:
            work = self._begin()
            weakref.finalize(self, work.cancel).atexit = False  # replaced letters must not queue up
            self._made = asyncio.wrap_future(work)
        while not (await asyncio.wait([self._made], timeout=period_s))[0]:
            await meanwhile()
        return self._made.result()


class Copier:
    """Makes the device copies of one process, in a thread.

    Args:
        device: the device of the process's replica.
        run: makes a copy, given its description, and counts it as the process's own work.
    """

    def __init__(
        self, device: torch.device, run: Callable[[str, Callable[[], Tensor]], Tensor]
    ) -> None:
        self._device = device
        self._run = run
        self._thread = device_thread(device, "copies")
        self._side_stream = SideStream(device)
        self._outgoing = weakref.WeakValueDictionary[int, Copy]()  # by the payload's id
        self._failure: Future[None] = Future()

    def use_device(self, device: torch.device) -> None:
        """Follow the replica to another device; copies that have begun end on the former one."""
        self._device = device
        self._thread.submit(thread_setup(device))
        self._side_stream = SideStream(device)

    def outgoing(self, message: Outgoing) -> Tensor | Copy:
        """Return a message's payload in host memory, or a `Copy` that will put it there.

        A payload that is sent to several peers at once is copied once. The copy of a sharded one
        gathers it, and is only made if the ranks do not push it themselves.
        """
        payload = message.payload
        is_quick = self._device.type == "cpu" or payload.numel() < LONG_PAYLOAD
        if is_quick and not isinstance(payload, ShardedTensor):
            return in_host_memory(message).payload
        copy = self._outgoing.get(id(payload))
        if copy is not None and not copy.has_begun:  # else the payload may have other values by now
            return copy
        if isinstance(payload, ShardedTensor):
            copy = self._copy("gathering a payload from its ranks", partial(gathered, payload))
            copy.sharded = self._on_ranks(_to_host, payload, "copying a payload from its devices")
        else:
            reason = "copying a payload from its device"
            copy = self._copy(reason, lambda: in_host_memory(message).payload)
        self._outgoing[id(payload)] = copy
        return copy

    def incoming(self, payload: Tensor, *, is_letter: bool = False) -> Tensor | Copy:
        """Return a received payload on the device, or a `Copy` that will put it there.

        An encoded letter stays in host memory, where it is checked and logged, until it is decoded.
        """
        if isinstance(payload, ShardedTensor):
            return self._on_ranks(shard_to_device, payload, "copying a payload to its devices")
        if is_letter and payload.dtype is torch.uint8:
            return payload
        work = partial(to_device, payload, self._device)
        if payload.numel() < LONG_PAYLOAD or payload.device == self._device:
            return work()
        return self._copy("copying a payload to its device", work)

    def _on_ranks(
        self, function: Callable[..., LocalShard], payload: ShardedTensor, reason: str
    ) -> Tensor | Copy:
        """Return a sharded payload itself in a site without devices, else a `Copy` by its ranks."""
        if payload.group.device.type == "cpu":
            return payload
        return self._copy(
            reason, lambda: posted(payload.group, function, payload).view(payload.shape)
        )

    def _copy(self, reason: str, work: Callable[[], Tensor]) -> Copy:
        def begin() -> Future[Tensor]:
            done = self._thread.submit(self._run, reason, self._side_stream.work(work))
            done.add_done_callback(self._note_failure)
            return done

        return Copy(begin)

    def _note_failure(self, done: Future[Tensor]) -> None:
        if not done.cancelled() and (error := done.exception()) is not None:
            self.fail(error)

    def fail(self, error: BaseException) -> None:
        """Have `watch` raise `error`, unless there was an earlier one."""
        with suppress(InvalidStateError):
            self._failure.set_exception(error)

    async def watch(self) -> None:
        """Raise the error of a copy, such as a full device, which is no fault of a link."""
        await asyncio.shield(asyncio.wrap_future(self._failure))

    def close(self) -> None:
        """Cancel the pending copies and stop the thread."""
        self._thread.shutdown(wait=False, cancel_futures=True)


@on_ranks
def _to_host(group: ShardGroup, payload: LocalShard) -> LocalShard:
    return LocalShard(payload.placement, to_host(payload.local))
