"""Learners and syncers must agree on what each number that they send means: these are the messages.

A message is a record whose own fields are its header. `send` turns it into a `Letter`, which is
what transports carry, and `read` turns it back. Of each sender, kind and part only the newest
message counts, and any may be lost (`gossamer.comm.syncers.letters`).

A *global step* follows the fastest learner's steps. A fragment's *version* is the global step of
its last merge. Kinds and the order of fields are in tapes and checkpoints, so they never change.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import Field, dataclass, fields, replace
from functools import cache
from typing import Any, ClassVar, Self, TypeVar

from torch import Tensor

from gossamer.codec import PLAIN, encoded
from gossamer.comm.coding import Coding
from gossamer.comm.syncers.letters import LOST, NOTHING, Letter, LetterContext, Mail
from gossamer.comm.syncers.precision import codec_of_payload
from gossamer.comm.traffic import CONTROL, PAYLOAD, Traffic
from gossamer.errors import PayloadCorrupt
from gossamer.notices import notify

WHOLE_RUN = 1_000_000
"""The `progress` at a run's end."""


@dataclass(frozen=True, kw_only=True)
class Message:
    """The base of all messages.

    A subclass's fields are integers. The last ones may instead be optional (`int | None = None`),
    or tuples of one length (`tuple[int, ...] = ()`).
    """

    kind: ClassVar[str]
    traffic: ClassVar[Traffic] = CONTROL
    is_exact: ClassVar[bool] = False  # the payload never has a codec
    minimum: ClassVar[int] = 0  # of the numbers in a valid header

    step: int  # larger is newer; a global step, unless the subclass says otherwise
    part: int = 0  # usually a fragment's index
    payload: Tensor = NOTHING
    sender: int = -1  # set on receipt
    is_precise: bool = False  # set by `decode`; see `gossamer.comm.syncers.precision`

    @classmethod
    @cache
    def _header_fields(cls) -> tuple[Field[Any], ...]:
        return fields(cls)[len(fields(Message)) :]

    def header(self) -> tuple[int, ...]:
        """Return the subclass's fields as they are sent."""
        numbers: list[int] = []
        for field in self._header_fields():
            if (value := getattr(self, field.name)) is not None:
                numbers += value if isinstance(value, tuple) else [value]
        return tuple(numbers)

    @classmethod
    def of(cls, letter: Letter, part: int = 0) -> Self:
        """Return the message in a letter. Raises `PayloadCorrupt` if the header does not fit."""
        declared, header = cls._header_fields(), letter.note
        singles = [field.name for field in declared if field.default != ()]
        values: dict[str, Any] = dict(zip(singles, header, strict=False))
        rest, tuples = header[len(singles) :], declared[len(singles) :]
        length = len(rest) // max(1, len(tuples))
        for field in tuples:
            values[field.name], rest = rest[:length], rest[length:]
        is_complete = all(field.name in values or field.default is None for field in declared)
        if rest or not is_complete or min(header, default=0) < cls.minimum:
            raise PayloadCorrupt(f"a {cls.kind!r} message cannot have the header {header[:8]}")
        return cls(step=letter.step, part=part, payload=letter.payload, sender=letter.src, **values)


M = TypeVar("M", bound=Message)


def send(mail: Mail, receiver: int, message: Message) -> None:
    """Start sending a message."""
    kind, step, part, header = message.kind, message.step, message.part, message.header()
    mail.post(
        receiver, kind, message.payload, step=step, part=part, note=header, traffic=message.traffic
    )


def read(mail: Mail, expected: type[M], sender: int, part: int = 0) -> M | None:
    """Take a sender's newest message, if a valid one has come; `decode` checks its payload."""
    letter = mail.poll(sender, expected.kind, part)
    try:
        return None if letter is None else expected.of(letter, part)
    except PayloadCorrupt as error:
        reject(mail, sender, str(error))
        return None


def read_all(mail: Mail, expected: type[M]) -> Iterator[M]:
    """`read` the messages of one type from all senders and for all parts."""
    for sender, kind, part in mail.arrived():
        if kind == expected.kind and (message := read(mail, expected, sender, part)):
            yield message


def encode(ctx: LetterContext, values: Tensor) -> Tensor:
    """Return `values` as the payload of a message from this process."""
    return encoded(values, _codec_of(ctx, ctx.worker))


def _codec_of(ctx: LetterContext, sender: int) -> str:
    return ctx.encoding.codec_down if sender in ctx.syncers else ctx.encoding.codec


async def decode(
    ctx: LetterContext,
    message: M | None,
    like: Tensor,
    coding: Coding | None = None,
    *,
    lazily: bool = False,
) -> M | None:
    """Return a message with its payload decoded; None if there is no message, or it is damaged.

    Args:
        like: has the size and type of the expected values.
        coding: by default the codec that the run has for the message's sender.
        lazily: only check a payload that the caller can decode block by block.
    """
    if message is None:
        return None
    codec = PLAIN if message.is_exact else _codec_of(ctx, message.sender)
    if ctx.encoding.keeps_error_down if message.sender in ctx.syncers else ctx.encoding.keeps_error:
        usual, codec = codec, codec_of_payload(message.payload, codec, like.numel())
        message = replace(message, is_precise=codec != usual)

    def decoded(payload: Tensor) -> Tensor:
        vector = (coding or Coding(codec)).of(like)
        return vector.accept(payload) if lazily and vector.goes_by_blocks else vector.read(payload)

    try:
        return replace(message, payload=await ctx.compute(decoded, message.payload))
    except PayloadCorrupt as error:
        reject(ctx, message.sender, str(error))
        return None


def reject(mail: Mail, sender: int, why: str) -> None:
    """Tell the user of a damaged message, which then counts as lost."""
    if isinstance(mail, LetterContext):
        mail.record("damaged_letters", 1.0)
        mail.warn_of(sender, PayloadCorrupt(why))
    else:
        notify("invalid", f"a message of peer {sender} is left out: {why}")


# ------------------------------------------------------------------------------------------ a merge


@dataclass(frozen=True, kw_only=True)
class Report(Message):
    """A learner tells the syncers that it has done `step` steps."""

    kind = "report"
    step_ns: int  # the median time of its recent steps
    interval: int | None = None  # with frequent merges: the steps that it wants between two
    progress: int | None = None  # with frequent merges: from 0 to `WHOLE_RUN`
    rate_percent: int | None = None  # these two limit the outer step: see `Occasion`
    gain_percent_max: int | None = None


@dataclass(frozen=True, kw_only=True)
class Pull(Message):
    """A syncer asks a learner for its work on a version of a fragment."""

    kind = "pull"
    version: int
    delay_max: int  # steps on that version for which the answer may be held back
    speedup_percent: int | None = None  # for learning-rate scaling: `Replica.speedup`


@dataclass(frozen=True, kw_only=True)
class PaperPull(Message):
    """A pull under the paper's rule, which replaces the pull of any other fragment."""

    kind = "pull"
    fragment: int
    speedup_percent: int | None = None


@dataclass(frozen=True, kw_only=True)
class Answer(Message):
    """A learner answers the pull of `step` with its weights; under a codec, with their change."""

    kind, traffic = "fragment", PAYLOAD
    version: int  # that it has last received
    steps: int  # since then, and not merged yet, as are the tokens
    tokens: int


@dataclass(frozen=True, kw_only=True)
class Update(Message):
    """A syncer sends a learner a fragment's merged weights."""

    kind, traffic = "update", PAYLOAD
    version: int
    merged_in: int  # the version of the last merge that the receiver was in
    merged_tokens: int  # the receiver's tokens in that merge


@dataclass(frozen=True, kw_only=True)
class StepUpdate(Update):
    """An update under `codec_down`, whose payload is the encoded outer step."""

    minimum = LOST
    base_version: int  # that the step starts from
    checksum: int  # of the weights after the step


class EmptyUpdate(Update):
    """An update under `codec_down` that has no new step, as after a syncer's restart."""

    kind, traffic = "version", CONTROL


@dataclass(frozen=True, kw_only=True)
class LastMergeRequest(Message):
    """A learner that is about to end asks for a fragment's merge at once."""

    kind = "last"
    version: int  # that its unmerged steps are on


@dataclass(frozen=True, kw_only=True)
class Activity(Message):
    """A learner tells another whether it still trains; `step` is the time in nanoseconds."""

    kind = "activity"
    gives_up: int = 0  # 1: it ends without its last merge
    version: int | None = None  # the oldest of its fragments'; None: it waits for its last merge


@dataclass(frozen=True, kw_only=True)
class Buffers(Message):
    """A learner sends chunk `part` of its model's buffers, after its own `step`."""

    kind = "buffers"
    is_current: int  # 0 if the values are too old to count


class MergedBuffers(Message):
    """A syncer answers the `Buffers` of `step` with the merge of all learners' chunks."""

    kind = "buffers"


@dataclass(frozen=True, kw_only=True)
class TokensTrained(Message):
    """A learner tells the syncers the tokens of the `step` steps since it has joined."""

    kind = "trained"
    tokens: int


@dataclass(frozen=True, kw_only=True)
class TokensTotal(Message):
    """A syncer tells a learner the tokens of all learners, which are also the `step`."""

    kind = "total"
    tokens: int


# ----------------------------------------------------------------------------------------- recovery


@dataclass(frozen=True, kw_only=True)
class WeightsRequest(Message):
    """A learner cannot apply a `StepUpdate`, and asks for the weights after its own `step`."""

    kind = "lacks"
    update_step: int


class ExactUpdate(Update):
    """A syncer answers a `WeightsRequest` without a codec. No `StepUpdate` replaces this one."""

    kind, is_exact = "exact", True


@dataclass(frozen=True, kw_only=True)
class RestoreRequest(Message):
    """A syncer that has lost merges asks a learner for the weights that it has last received."""

    kind = "restore"
    fragment: int


@dataclass(frozen=True, kw_only=True)
class RestoredWeights(Message):
    """A learner answers the `RestoreRequest` of `step`, without a codec."""

    kind, traffic, is_exact = "received", PAYLOAD, True
    version: int
    total_tokens: int  # in its newest `TokensTotal`


# ----------------------------------------------------------------- syncers that divide the learners


@dataclass(frozen=True, kw_only=True)
class AnswerToRelay(Answer):
    """A learner hands its answer to the syncer at its site, for another syncer."""

    kind = "relayed"
    puller: int


@dataclass(frozen=True, kw_only=True)
class RelayedAnswer(Answer):
    """A syncer passes an answer on, as the difference to its own copy of the fragment."""

    kind = "share"
    copy_version: int
    copy_checksum: int


@dataclass(frozen=True, kw_only=True)
class MergedGradient(Message):
    """A syncer sends the others a merge's outer gradient, so that all take the same step."""

    kind, traffic = "merged", PAYLOAD
    base_checksum: int  # of the copy that the step starts from
    numbers: tuple[int, ...] = ()  # those of the merge's `Occasion`, then each learner's tokens


@dataclass(frozen=True, kw_only=True)
class CopyRequest(Message):
    """A syncer asks another for a newer copy of a fragment; `step` is the time in nanoseconds."""

    kind = "behind"
    version: int


@dataclass(frozen=True, kw_only=True)
class Copy(Message):
    """A syncer answers a `CopyRequest` with the weights and momentum of version `step`."""

    kind, traffic, is_exact = "whole", PAYLOAD, True
    merged_in: tuple[int, ...] = ()  # by learner, as in `Update`
    merged_tokens: tuple[int, ...] = ()


# ------------------------------------------------------------- outside the method, and on no tape


@dataclass(frozen=True, kw_only=True)
class Fetch(Message):
    """A process asks a peer for a fragment's weights; `step` is the time in nanoseconds."""

    kind = "fetch"
    min_version: int


@dataclass(frozen=True, kw_only=True)
class Weights(Message):
    """A peer answers the `Fetch` of `step`, without a codec."""

    kind, traffic, minimum = "weights", PAYLOAD, LOST
    version: int


class NoWeights(Weights):
    """A peer answers with the version alone, as that is below the request's `min_version`."""

    kind, traffic = "no_weights", CONTROL


@dataclass(frozen=True, kw_only=True)
class FetchMetadata(Fetch):
    """A process asks a peer for its `Metadata`."""

    kind = "fetch_metadata"
    generation: int | None = None  # asks only for what a learner of this generation has sent


@dataclass(frozen=True, kw_only=True)
class Metadata(Message):
    """A peer answers with what goes with its weights: a layout, or a `Remainder`."""

    kind, minimum = "metadata", LOST
    version: int = 0  # of a remainder: the rounds that its learner had completed
    origin: tuple[int, ...] = ()  # that learner, its generation and its incarnation


class Remainder(Metadata):
    """A worker sends its state without weights and inner optimizer; `step` is the time."""

    kind = "remainder"


@dataclass(frozen=True, kw_only=True)
class RoundPassed(Message):
    """A learner tells the syncers that it has completed `step` rounds."""

    kind = "passed"
    checkpoint_every: int  # 0: as the run plans


@dataclass(frozen=True, kw_only=True)
class Stopping(Message):
    """A learner has got a signal, and keeps the syncers from ending before its last merge."""

    kind = "ending"
    incarnation: int | None = None  # None: it needs no merge any more


class Done(Message):
    """A learner, in its incarnation `step`, has done its rounds and waits for the final model."""

    kind = "done"


class HasFinalModel(Message):
    """A late site has fetched the model that goes with the `Remainder` of `step`."""

    kind = "final_receipt"


class HasLostZeros(Message):
    """A site is ready to compare masks, as the final model lacks zeros that its loop holds."""

    kind = "has_lost_zeros"


class HasConcluded(Message):
    """A site's Trainer has done its last evaluation, and offers its best checkpoint."""

    kind = "has_concluded"
