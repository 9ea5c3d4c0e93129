"""The transfer of global weights to a process that has older ones: it gets only what it lacks.

1. The request lists the weights that its sender holds, or can rebuild from its own update log.
2. The peer replies with the logged updates that lead from one of those to its own weights. If its
   log does not reach that far, it sends a snapshot.
3. The receiver replays the updates on a copy, and accepts the result by its checksum.

Both kinds of reply give the same bits, so the replay of a tape needs no log. Joiners, learners that
have missed updates, restarted syncers and late sites all take this way.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.checks import checked, checksum, checksum_of_runs
from gossamer.comm.codec.partial.formats import DENSE, RANK_MAX, PartialFormat, is_partial
from gossamer.comm.coding import Encoding
from gossamer.comm.mixing.fragments import Fragment
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import raw_bytes
from gossamer.decoupled.codec_costs import spend_on
from gossamer.decoupled.costs import MergeWork
from gossamer.decoupled.letters import NOTHING, LetterContext
from gossamer.decoupled.merging.rounding import codec_of_payload
from gossamer.decoupled.messages import ExactUpdate, RestoredWeights, Weights, reject
from gossamer.decoupled.storage.pending_weights import UNCHECKED
from gossamer.decoupled.storage.update_log import LogEntry, LogIndex, Stamp
from gossamer.decoupled.vectors import partial_merge
from gossamer.decoupled.vectors.answers import merged_weights, placement_of
from gossamer.errors import PayloadCorrupt
from gossamer.training.device_room import DeviceRoom
from gossamer.training.devices import to_device, to_host
from gossamer.training.layout import gather, scatter, views_of
from gossamer.training.sharding import ShardedTensor, gathered, placed

CHECKSUMS = 2**61 - 1  # a prime, so that a header's number depends on all bits
CATCHING_UP = "fetching the updates that it has missed"
REPLAYED_UPDATES = "replayed_updates"  # this and the next have a record for each reply
FETCHED_SNAPSHOTS = "fetched_snapshots"

_OFFERS_AT_EACH_END = 60  # a header has 255 numbers
_LENGTH_BYTES = 5
_FEW_UPDATES = 2
_ENTRY_NUMBERS = 6  # in a header: two stamps, the number of updates, and their bytes
_HANDED_ENTRIES_MAX = 40
_HANDED_SHARE = 1 / 4  # of a snapshot's bytes, which the receiver's disk takes at once


class Replay(NamedTuple):
    """The header of a reply whose payload has updates, and no snapshot."""

    base_version: int
    base_checksum: int
    num_updates: int
    checksum: int  # of the result


Reply = ExactUpdate | RestoredWeights | Weights


def is_short(replay: Sequence[int]) -> bool:
    """Return whether a reply with this header takes about as long as a merge."""
    return bool(replay) and Replay(*replay).num_updates <= _FEW_UPDATES


def after_update(
    encoding: Encoding,
    vector: Tensor,
    part: Fragment,
    update: Tensor,
    room: DeviceRoom | None = None,
) -> tuple[Tensor, int]:
    """Return a fragment's weights after an update, and their checksum. Raises `PayloadCorrupt`."""
    if encoding.has_partial_merges and is_partial(update, part.numel):
        weights, result = partial_merge.merged_weights(vector, part, update, room)
    else:
        codec = encoding.codec_down
        if encoding.keeps_error_down:
            codec = codec_of_payload(update, codec, part.numel)
        weights, result = merged_weights(vector, part.slices, update, codec, room)
    return weights, result % CHECKSUMS


def _host_bytes(values: Tensor) -> Tensor:
    if values.is_meta:
        return values.new_empty(values.nbytes, dtype=torch.uint8)
    return raw_bytes(to_host(gathered(values)))


def _joined(pieces: Sequence[Tensor]) -> Tensor:
    if pieces[-1].is_meta:  # for which `cat` is slow
        return pieces[-1].new_empty(sum(map(len, pieces)))
    return torch.cat(list(pieces))


def _framed(update: Tensor) -> Tensor:
    """Return a copy of an update's bytes after their number, so that several can be joined."""
    length = bytearray(update.nbytes.to_bytes(_LENGTH_BYTES, "little"))
    return _joined([torch.frombuffer(length, dtype=torch.uint8), _host_bytes(update)])


def _unframed(content: Tensor) -> Iterator[Tensor]:
    while len(content):
        end = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES].tolist(), "little")
        yield content[_LENGTH_BYTES:end].clone()  # codecs need aligned memory
        content = content[end:]


class GlobalWeights:
    """A process's copy of the global weights, with its update log, if it has one.

    The caller changes `vector` and `versions`. Methods that are not `async` may read a whole
    fragment or the disk, so they belong in `ctx.compute`.

    Args:
        encoding: that of the updates; by default the context's.
    """

    def __init__(
        self, ctx: LetterContext, vector: Tensor, versions: Tensor, encoding: Encoding | None = None
    ) -> None:
        self.vector = vector
        self.versions = versions
        self._ctx = ctx
        self._log = ctx.update_log
        self._encoding = encoding or ctx.encoding
        self._stamps: dict[int, Stamp] = {}  # by fragment, to save a pass over its weights
        self._needs_snapshot = set[int]()  # the fragments for which a peer's updates were wrong

    def copy(self) -> GlobalWeights:
        """Return these weights in a vector of their own."""
        return GlobalWeights(self._ctx, self.vector.clone(), self.versions.clone(), self._encoding)

    def stamp(self, part: Fragment) -> Stamp:
        """Return the identity of a fragment's weights."""
        version = int(self.versions[part.index])
        known = self._stamps.get(part.index)
        if known is None or known.version != version:
            known = Stamp(version, self._checksum(part) % CHECKSUMS)
            self._stamps[part.index] = known
        return known

    def _checksum(self, part: Fragment) -> int:
        if self.vector.is_meta or isinstance(self.vector, ShardedTensor):
            return checksum(gather(self.vector, part.slices))
        return checksum_of_runs(views_of(self.vector, part.slices))

    def put(self, part: Fragment, weights: Tensor, version: int) -> None:
        """Store the result of `weights_in`."""
        scatter(self.vector, part.slices, weights)
        self.versions[part.index] = version

    def num_bytes(self, part: Fragment) -> int:
        """Return the size of a fragment's snapshot."""
        return part.numel * self.vector.dtype.itemsize

    def is_pending(self, part: Fragment) -> bool:
        """Return whether a fragment's values mean nothing yet; see `pending_weights`."""
        return part.index in self._ctx.pending_weights

    # -------------------------------------------------------------------------------------- logging

    def note_update(
        self,
        part: Fragment,
        base: Stamp,
        result: Stamp,
        update: Tensor,
        weights: Tensor | None = None,
    ) -> None:
        """Log an update that has led to `weights`; by default to those in the vector."""
        if self._log is not None:
            self._log.append(part.index, base, result, num_updates=1, content=_framed(update))
        self._note_weights(part, result, weights)

    def _note_weights(self, part: Fragment, stamp: Stamp, weights: Tensor | None) -> None:
        def copy() -> Tensor:
            if weights is None:
                return _host_bytes(gather(self.vector, part.slices))
            return _host_bytes(gather(weights, [slice(0, part.numel)]))

        self._stamps[part.index] = stamp
        if self._log is not None:
            self._log.compact(part.index, stamp, self.num_bytes(part), copy)

    def note_held(self, part: Fragment, versions: Mapping[int, int]) -> None:
        """Note versions that learners have or are sent, so that the log keeps the later updates."""
        if self._log is not None:
            self._log.note_held(part.index, versions)

    def newest_logged(self, part: Fragment) -> tuple[Tensor, tuple[int, ...]]:
        """Return the payload and the header with which a peer can `adopt_log`."""
        entries = self._log.updates(part.index)[-_HANDED_ENTRIES_MAX:] if self._log else []
        while sum(entry.num_bytes for entry in entries[1:]) > _HANDED_SHARE * self.num_bytes(part):
            del entries[0]
        contents = []
        header: list[int] = []
        for entry in entries:
            if (content := self._read(entry)) is not None:
                contents.append(content)
                header += *entry.base, *entry.result, entry.num_updates, len(content)
        return _joined(contents or [NOTHING]), tuple(header)

    def adopt_log(self, part: Fragment, payload: Tensor, header: Sequence[int]) -> None:
        """Add a peer's `newest_logged` updates to the log; a replay checks them, like all."""
        if self._log is None or not header:
            return
        rest = _host_bytes(payload)
        for end in range(_ENTRY_NUMBERS, len(header) + 1, _ENTRY_NUMBERS):
            *stamps, count, num_bytes = header[end - _ENTRY_NUMBERS : end]
            ends = Stamp(*stamps[:2]), Stamp(*stamps[2:])
            self._log.append(part.index, *ends, num_updates=max(1, count), content=rest[:num_bytes])
            rest = rest[num_bytes:]

    def forget(self, part: Fragment) -> None:
        """Drop the log of a fragment whose weights this process no longer holds."""
        self._stamps.pop(part.index, None)
        if self._log is not None:
            self._log.forget(part.index)

    # --------------------------------------------------------------------------- request and reply

    async def held(self, part: Fragment) -> tuple[int, ...]:
        """Return the stamps from which a peer's reply may start, as the numbers of a header."""
        return await self._ctx.compute(self._held, part)

    def _held(self, part: Fragment) -> tuple[int, ...]:
        if part.index in self._needs_snapshot or self.is_pending(part):
            return ()
        stamps = [self.stamp(part)]
        for log in self._sources():
            stamps += log.reachable(part.index, stamps[0])
        # A peer is near the log's end, or near these weights if all have resumed from checkpoints.
        del stamps[_OFFERS_AT_EACH_END:-_OFFERS_AT_EACH_END]
        return tuple(number for stamp in stamps for number in stamp)

    def _sources(self) -> list[LogIndex]:
        return [] if self._log is None else self._log.sources()

    def _missed(self, part: Fragment, held: Sequence[int]) -> list[LogEntry] | None:
        starts = list(map(Stamp, held[::2], held[1::2], strict=False))
        if not starts:
            return None
        if self._log is None:
            return [] if self.stamp(part).find_in(starts) else None
        missed = self._log.path(part.index, starts, self.stamp(part))
        if missed and sum(entry.num_bytes for entry in missed) > self.num_bytes(part):
            return None
        return missed

    def reply_bytes(self, part: Fragment, held: Sequence[int]) -> int:
        """Return the size that `reply`'s payload would have."""
        missed = self._missed(part, held)
        return self.num_bytes(part) if missed is None else sum(e.num_bytes for e in missed)

    def can_reply(self, part: Fragment, held: Sequence[int]) -> bool:
        """Return whether a learner can get a `reply`; its own weights are first in `held`."""
        if not self.is_pending(part):
            return True
        versions = [kept.base_version for kept in self._ctx.pending_weights.updates(part.index)]
        versions.append(int(self.versions[part.index]))
        return len(held) > 1 and held[0] in versions

    def reply(self, part: Fragment, held: Sequence[int]) -> tuple[Tensor, tuple[int, ...]]:
        """Return the payload and the `Replay` that bring a peer from `held` to these weights."""
        if self.is_pending(part):
            updates = self._ctx.pending_weights.updates(part.index, since=held[0])
            frames = [_framed(kept.payload) for kept in updates]
            return _joined(frames or [NOTHING]), Replay(held[0], held[1], len(frames), UNCHECKED)
        missed = self._missed(part, held)
        contents = [self._read(entry) for entry in missed or ()]
        whole = [content for content in contents if content is not None]
        if missed is None or len(whole) < len(missed):
            return gather(self.vector, part.slices), ()
        own = self.stamp(part)
        base = missed[0].base if missed else own
        num_updates = sum(entry.num_updates for entry in missed)
        return _joined(whole or [NOTHING]), Replay(*base, num_updates, own.checksum)

    def _read(self, entry: LogEntry) -> Tensor | None:
        return None if self._log is None else self._log.read(entry)

    # ------------------------------------------------------------------------------------ receiving

    async def weights_in(self, part: Fragment, reply: Reply) -> Tensor | None:
        """Return the weights that a reply stands for, and log it; None if a new one is needed."""
        ctx = self._ctx
        used = list[LogEntry]()
        decode = partial(self._after_updates, used=used) if reply.replay else self._from_snapshot
        try:
            weights = await ctx.compute(decode, part, reply)
            self._needs_snapshot.discard(part.index)
        except PayloadCorrupt as error:
            weights = None
            self._needs_snapshot.add(part.index)
            if not reply.replay:  # updates may just have the codec from before a resume
                reject(ctx, reply.sender, str(error))
        await self._spend_on_log(part, used)
        if not ctx.recorded("recovered", weights is not None):
            return None
        if reply.replay:
            num_updates = Replay(*reply.replay).num_updates
            await ctx.spend(MergeWork.DISK, reply.payload.nbytes)  # at the peer
            await self._spend_on_replay(part, num_updates, reply.payload.nbytes)
            ctx.record(REPLAYED_UPDATES, float(num_updates))
        else:
            ctx.record(FETCHED_SNAPSHOTS, 1.0)
        return weights

    async def roll_forward(self, part: Fragment) -> None:
        """Store the newest weights in the log, from which a peer's reply will probably start."""
        used = list[LogEntry]()

        def rebuild() -> None:
            stamps = self._log.reachable(part.index, self.stamp(part)) if self._log else []
            weights = self._rebuilt(part, stamps[-1], used) if stamps else None
            if weights is not None:
                self.put(part, weights, stamps[-1].version)
                del self._stamps[part.index]

        await self._ctx.compute(rebuild)
        await self._spend_on_log(part, used)

    async def _spend_on_log(self, part: Fragment, entries: Sequence[LogEntry]) -> None:
        for entry in entries:
            await self._ctx.spend(MergeWork.DISK, entry.num_bytes)
            await self._spend_on_replay(part, entry.num_updates, entry.num_bytes)

    async def _spend_on_replay(self, part: Fragment, num_updates: int, num_bytes: int) -> None:
        """Let the simulated time of a replay pass; partial updates count with the highest rank."""
        if not num_updates:
            return
        num_slices = num_updates * DENSE.num_bytes(part.numel) // num_bytes
        are_partial = self._encoding.has_partial_merges and num_slices > 0
        form = PartialFormat(RANK_MAX, num_slices) if are_partial else None
        await spend_on(self._ctx, MergeWork.REPLAY, num_updates * part.numel, form)

    def _from_snapshot(self, part: Fragment, reply: Reply) -> Tensor:
        weights = checked(reply.payload, self.vector[: part.numel])
        self._note_weights(part, Stamp(reply.version, checksum(weights) % CHECKSUMS), weights)
        return weights

    def _after_updates(self, part: Fragment, reply: Reply, used: list[LogEntry]) -> Tensor | None:
        if len(reply.replay) != len(Replay._fields):
            raise PayloadCorrupt(f"a reply cannot have the header {reply.replay[:8]}")
        replay = Replay(*reply.replay)
        base = Stamp(replay.base_version, replay.base_checksum)
        result = Stamp(reply.version, replay.checksum)
        weights = self._rebuilt(part, base, used)
        if weights is None:
            return None
        if replay.num_updates:
            content = _host_bytes(reply.payload)
            weights = self._replayed(part, weights, content, result)
            if result.checksum == UNCHECKED:
                result = Stamp(reply.version, checksum(weights) % CHECKSUMS)
            if self._log is not None:
                count = replay.num_updates
                self._log.append(part.index, base, result, num_updates=count, content=content)
        self._note_weights(part, result, weights)
        return weights

    def _rebuilt(self, part: Fragment, stamp: Stamp, used: list[LogEntry]) -> Tensor | None:
        """Return a copy of weights that `held` has listed, and add the entries read to `used`.

        Return None if the log has lost them.
        """
        if stamp.find_in([self.stamp(part)]):
            return gather(self.vector, part.slices)
        for log in self._sources():
            weights = self._rebuilt_from(log, part, stamp, used)
            if weights is not None:
                return weights
        return None

    def _rebuilt_from(
        self, log: LogIndex, part: Fragment, stamp: Stamp, used: list[LogEntry]
    ) -> Tensor | None:
        own = self.stamp(part)
        snapshot = log.snapshot(part.index)
        path = log.path(part.index, [own, snapshot.result] if snapshot else [own], stamp)
        if path is None:
            return None
        if snapshot and not (path and path[0].base == own):
            path.insert(0, snapshot)
        weights = gather(self.vector, part.slices)
        for entry in path:
            content = log.read(entry)
            if content is None:
                return None
            used.append(entry)
            try:
                weights = self._after_entry(part, weights, entry, content)
            except PayloadCorrupt:  # as after a resume with another codec
                log.discard(entry)
                return None
        return weights

    def _after_entry(
        self, part: Fragment, weights: Tensor, entry: LogEntry, content: Tensor
    ) -> Tensor:
        if entry.num_updates:
            return self._replayed(part, weights, content, entry.result)
        values = content.view(weights.dtype)
        if isinstance(weights, ShardedTensor):  # so that all ranks share the replay
            return placed(weights.group, values, placement_of([weights]))
        return weights.copy_(values)

    def _replayed(self, part: Fragment, weights: Tensor, content: Tensor, result: Stamp) -> Tensor:
        """Return `weights` after the updates in `content`. Raises `PayloadCorrupt`."""
        if weights.is_meta:
            return weights
        alone = replace(part, slices=(slice(0, part.numel),))
        reached = None
        for update in _unframed(content):
            payload = to_device(update, weights.device)
            weights, reached = after_update(self._encoding, weights, alone, payload)
            beat()
        if result.checksum not in (reached, UNCHECKED):
            raise PayloadCorrupt("logged updates do not lead to the weights that they name")
        return weights
