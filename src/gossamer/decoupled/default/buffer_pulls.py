"""A syncer's pulls of large buffers, which leave most of a slow link to the merges.

Buffers travel uncompressed, so an EMA in buffers is as large as twenty dense merges. Learners
therefore only name the chunks that have changed, once in a round. The syncer pulls as many
in turn as fit into a share of the slowest link. It pulls a chunk from all learners at once, so
their values are of one age.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from gossamer.core.units import format_bytes, format_duration
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import BufferPull, ChangedBuffers, read, send

# A round's chunks leave together, and small payloads can make a link seem twice as fast as it is.
_LINK_SHARE = 1 / 10
_UNMEASURED_BYTES_PER_S = 125_000  # the first chunk then measures the link
_QUIET_S = 5.0  # for all changed chunks on the slowest link


class BufferPulls:
    """Chooses the chunks that the learners send next.

    Args:
        saved: the result of `saved`; empty for a syncer that starts.
    """

    def __init__(self, ctx: LetterContext, saved: Mapping[str, Any]) -> None:
        self._ctx = ctx
        self._next_chunk: int = saved.get("next_buffer_chunk", 0)
        self._excess_bytes: int = saved.get("excess_buffer_bytes", 0)  # beyond the share so far

    def saved(self) -> dict[str, Any]:
        """Return the state for a checkpoint; empty until a chunk was pulled."""
        if not self._next_chunk:
            return {}
        return {"next_buffer_chunk": self._next_chunk, "excess_buffer_bytes": self._excess_bytes}

    def serve(
        self, arrived: Sequence[tuple[int, str, int]], awaited: Callable[[], list[int]]
    ) -> None:
        """Pull one round's chunks, if all `awaited` learners have named their changes."""
        senders = {learner for learner, kind, _ in arrived if kind == ChangedBuffers.kind}
        if not senders or not senders.issuperset(awaited()):
            return
        received = [read(self._ctx, ChangedBuffers, learner) for learner in sorted(senders)]
        changes = [message for message in received if message]
        if changes:
            self._pull(changes)

    def _pull(self, changes: Sequence[ChangedBuffers]) -> None:
        # A chunk's size is 0 unless it has changed at all learners.
        sizes = [min(each) for each in zip(*(m.chunk_bytes for m in changes), strict=False)]
        bytes_per_s = self._slowest_rate(changes)
        if bytes_per_s is not None:
            self._warn_if_slow(sum(sizes), bytes_per_s)
        round_s = max(message.round_ms for message in changes) / 1000
        room_bytes = round(_LINK_SHARE * round_s * (bytes_per_s or _UNMEASURED_BYTES_PER_S))
        free_bytes = room_bytes - self._excess_bytes
        changed = [index for index, size in enumerate(sizes) if size]
        in_turn = sorted(changed, key=lambda index: index < self._next_chunk)
        for position, index in enumerate(in_turn):
            # Only the first may exceed the room, or a chunk that is larger would never go.
            needed_bytes = sizes[index] if position else 1
            if free_bytes < needed_bytes:
                break
            for message in changes:
                send(self._ctx, message.sender, BufferPull(step=message.step, part=index))
            free_bytes -= sizes[index]
            self._next_chunk = index + 1
        self._excess_bytes = max(0, -free_bytes)

    def _slowest_rate(self, changes: Sequence[ChangedBuffers]) -> int | None:
        """Return the lowest bandwidth to or from these learners; None if one's is unknown."""
        slowest = []
        for message in changes:
            measured = [self._ctx.link_rate(message.sender), message.bytes_per_s]
            slowest.append(min(filter(None, measured), default=0))
        return min(slowest) or None

    def _warn_if_slow(self, num_bytes: int, bytes_per_s: int) -> None:
        transfer_s = num_bytes / bytes_per_s
        if transfer_s > _QUIET_S:
            self._ctx.warn_once(
                "large buffers",
                f"{format_bytes(num_bytes)} of the model's buffers change, and need "
                f"{format_duration(transfer_s)} on the slowest link. They get a tenth of it, so "
                f"they are averaged only every {format_duration(transfer_s / _LINK_SHARE)}, and "
                f"the run's end waits for them. If they hold an EMA, keep it outside the model, "
                f"and give it to `gm.join` as `ema=`",
            )
