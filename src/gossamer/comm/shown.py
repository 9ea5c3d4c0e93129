"""The view of a worker's values that it shares with mixing partners; must be finite."""

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor

from gossamer.comm.checks import check_norms
from gossamer.comm.coding import AS_IS, Coding
from gossamer.comm.context import Context
from gossamer.comm.traffic import PAYLOAD, Traffic
from gossamer.core.tensors.values import as_one_call, is_finite
from gossamer.errors import EncodingError, NonFiniteError
from gossamer.training.layout import blocks_of, new_like
from gossamer.training.sharding import elementwise


def check_finite(ctx: Context, values: Tensor, what: str) -> None:
    """Raise `NonFiniteError` where `values`, this worker's own, hold NaN or infinity."""
    if not is_finite(values):
        raise non_finite(ctx, what)


def non_finite(ctx: Context, what: str) -> NonFiniteError:
    """The error for a quantity of this worker that is not finite."""
    replica = ctx.replica
    return NonFiniteError(
        what,
        worker=ctx.worker,
        step=replica.steps_completed,
        learning_rate=replica.learning_rate,
    )


@contextmanager
def encoding_errors(ctx: Context, kind: str) -> Iterator[None]:
    """Raise `NonFiniteError` where the codec has no number for one of this worker's values."""
    try:
        yield
    except EncodingError as error:
        raise non_finite(ctx, f"{kind} vector ({error})") from error


class PeerView:
    """A worker's values as its mixing partners see them, and theirs as it sees them.

    Args:
        kind: what the bytes are for, in the ledger.
        values: [n]; kept, and not written to while in use.
        parts, exact_tail: see `Coding`.
        traffic: the traffic class in which the payload is to go.
        is_bounded: `norm_ratio_max` holds for them; not for what is counted or measured.
        origin: [n], the same at both ends; the codec gets the difference to it. For parameters
            pass `ctx.encoding.origin`, which is the default for `ctx.replica.parameters` itself.

    Attributes:
        payload: what to send, in `traffic`.

    Raises `NonFiniteError` where they are not finite, or more than the codec can hold.
    """

    def __init__(
        self,
        ctx: Context,
        kind: str,
        values: Tensor,
        *,
        parts: int = 1,
        exact_tail: int = 0,
        traffic: Traffic = PAYLOAD,
        is_bounded: bool = True,
        origin: Tensor | None = None,
    ) -> None:
        coding = Coding(ctx.encoding.codec, parts, exact_tail) if traffic.is_encoded else AS_IS
        self.traffic = traffic
        self._vector = coding.of(values)
        if origin is None and ctx.encoding.origin is not None and values is ctx.replica.parameters:
            origin = ctx.encoding.origin
        self._origin = origin = origin if self._vector.pieces and not values.is_meta else None
        self._norm_ratio_max = ctx.norm_ratio_max if is_bounded else None
        is_long_and_encoded = bool(self._vector.pieces) and self._vector.goes_by_blocks
        self._stays_encoded = is_long_and_encoded and self._norm_ratio_max is None
        if not is_long_and_encoded:  # else the codec checks each block
            check_finite(ctx, values, f"{kind} vector")
        with encoding_errors(ctx, kind):
            vector = self._vector
            self.payload = vector.encode(values) if origin is None else vector.encode_since(origin)
        self._decoded = None if self._stays_encoded else self._vector.decode(self.payload)

    @property
    def decoded(self) -> Tensor:
        """Return the values, less any origin, as all see them; a long vector is decoded now."""
        if self._decoded is None:
            self._decoded = self._vector.decode(self.payload)
        return self._decoded

    def decode(self, payload: Tensor) -> Tensor:
        """Return a peer's values [n], as `decoded` has the own. Raises `PayloadCorrupt`."""
        theirs = self._vector.read(payload)
        if self._origin is None or self._norm_ratio_max is None:
            check_norms(self.decoded, theirs, self._norm_ratio_max)
        else:
            check_norms(self.decoded + self._origin, theirs + self._origin, self._norm_ratio_max)
        return theirs

    def kept(self) -> Tensor | None:
        """Return the error of the encoding [n]; None where nothing is encoded."""
        if not self._vector.pieces:
            return None
        values = self._vector.values
        return (values if self._origin is None else values - self._origin) - self.decoded

    def of_peer(self, payload: Tensor) -> Tensor:
        """Return a peer's values as this worker's own plus the difference of the decoded payloads.

        The payload itself where it is not encoded. The difference is the same at both ends, with
        the other sign, and none where the values are equal. Raises `PayloadCorrupt`.
        """
        if self._stays_encoded:
            return self._rebased(self._vector.accept(payload))
        theirs = self.decode(payload)
        if self._vector.pieces and not theirs.is_meta:
            _rebase_(theirs, self.decoded, self._vector.values)
        return theirs

    def accept(self, payload: Tensor) -> Tensor:
        """Check a peer's payload for `blocks_with`; a long one stays encoded, to save memory."""
        return self._vector.accept(payload) if self._stays_encoded else self.of_peer(payload)

    def blocks_with(self, *accepted: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yield this worker's values and each `of_peer`, whole or in blocks; all are writable."""
        vector = self._vector
        if not self._stays_encoded:
            yield vector.values, *accepted
            return
        columns = map(vector.blocks, (vector.values, self.payload, *accepted))
        for mine, decoded, *others in zip(*columns, strict=True):
            yield mine, *(theirs.sub_(decoded).add_(mine) for theirs in others)

    @as_one_call
    def _rebased(self, accepted: Tensor) -> Tensor:
        values = new_like(self._vector.values)
        blocks = zip(self._vector.blocks(values), self.blocks_with(accepted), strict=True)
        for out, (_, theirs) in blocks:
            out.copy_(theirs)
        return values


@elementwise()
def _rebase_(values: Tensor, old: Tensor, new: Tensor) -> None:
    for block, of_old, of_new in blocks_of(values, old, new):
        block.sub_(of_old).add_(of_new)
