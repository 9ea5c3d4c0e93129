"""Learners (workers) and syncers (merging servers) must agree on the format of their messages.

Each message is a dataclass whose added fields are its header. `send` turns it into a `Letter`,
which transports carry, and `read` turns it back. For each sender, kind and part only the newest
message counts, and any may be lost (`gossamer.decoupled.letters`).

A *fragment* is a part of the parameters that is merged on its own. The *global step* follows the
fastest learner's steps. A fragment's *version* is the global step of its last merge. Kinds and the
order of fields are stored in recorded runs and checkpoints, so they never change.
"""

from collections.abc import Iterator
from dataclasses import Field, dataclass, fields, replace
from functools import cache
from typing import Any, ClassVar, Self

from torch import Tensor

from gossamer.comm.codec import PLAIN, encoded
from gossamer.comm.codec.partial.formats import PartialFormat
from gossamer.comm.coding import Coding
from gossamer.comm.traffic import CONTROL, PAYLOAD, Traffic
from gossamer.decoupled.letters import LOST, NOTHING, Letter, LetterContext, Mail
from gossamer.decoupled.merging.rounding import codec_of_payload
from gossamer.errors import PayloadCorrupt
from gossamer.notices import notify


@dataclass(frozen=True, kw_only=True)
class Message:
    """The base class of messages between learners (workers) and syncers (merging servers).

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
    is_precise: bool = False  # set by `decode`; see `gossamer.decoupled.merging.rounding`

    @classmethod
    @cache
    def _header_fields(cls) -> tuple[Field[Any], ...]:
        return fields(cls)[len(fields(Message)) :]

    def header(self) -> tuple[int, ...]:
        """Return the fields that the subclass adds, as the flat tuple of integers that is sent."""
        numbers: list[int] = []
        for field in self._header_fields():
            value = getattr(self, field.name)
            if isinstance(value, tuple):
                numbers += value
            elif value is not None:
                numbers.append(value)
        return tuple(numbers)

    @classmethod
    def of(cls, letter: Letter, part: int = 0) -> Self:
        """Parse a received `Letter` as this class; an invalid header raises `PayloadCorrupt`."""
        declared = cls._header_fields()
        header = letter.note
        singles = [field.name for field in declared if field.default != ()]
        values: dict[str, Any] = dict(zip(singles, header, strict=False))
        rest = header[len(singles) :]
        tuples = declared[len(singles) :]
        length = len(rest) // max(1, len(tuples))
        for field in tuples:
            values[field.name] = rest[:length]
            rest = rest[length:]
        is_complete = all(field.name in values or field.default is None for field in declared)
        if rest or not is_complete or min(header, default=0) < cls.minimum:
            raise PayloadCorrupt(f"a {cls.kind!r} message cannot have the header {header[:8]}")
        return cls(step=letter.step, part=part, payload=letter.payload, sender=letter.src, **values)


def send(mail: Mail, receiver: int, message: Message) -> None:
    """Start sending a message to the peer `receiver`, without waiting for delivery."""
    kind = message.kind
    step = message.step
    part = message.part
    header = message.header()
    mail.post(
        receiver, kind, message.payload, step=step, part=part, note=header, traffic=message.traffic
    )


def read[M: Message](mail: Mail, expected: type[M], sender: int, part: int = 0) -> M | None:
    """Take a sender's newest message of type `expected` from the mailbox, without waiting.

    Return None if there is none, or its header is invalid. The payload is checked by `decode`.
    """
    letter = mail.poll(sender, expected.kind, part)
    try:
        return None if letter is None else expected.of(letter, part)
    except PayloadCorrupt as error:
        reject(mail, sender, str(error))
        return None


def read_all[M: Message](mail: Mail, expected: type[M]) -> Iterator[M]:
    """Take and yield all valid received messages of type `expected`, from any sender."""
    for sender, kind, part in mail.arrived():
        if kind != expected.kind:
            continue
        if message := read(mail, expected, sender, part):
            yield message


def encode(ctx: LetterContext, values: Tensor) -> Tensor:
    """Encode `values` as a message payload, with the codec that this process sends with."""
    return encoded(values, _codec_of(ctx, ctx.worker))


def _codec_of(ctx: LetterContext, sender: int) -> str:
    if sender in ctx.syncers:
        return ctx.encoding.codec_down
    return ctx.encoding.codec


def _usual_codec(ctx: LetterContext, message: Message) -> str:
    return PLAIN if message.is_exact else _codec_of(ctx, message.sender)


def _keeps_error(ctx: LetterContext, sender: int) -> bool:
    if sender in ctx.syncers:
        return ctx.encoding.keeps_error_down
    return ctx.encoding.keeps_error


def codec_of_message(ctx: LetterContext, message: Message, numel: int) -> str:
    """Return the codec of a message with `numel` values: its sender's usual or precise one."""
    usual = _usual_codec(ctx, message)
    if not _keeps_error(ctx, message.sender):
        return usual
    return codec_of_payload(message.payload, usual, numel)


async def decode[M: Message](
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
    codec = codec_of_message(ctx, message, like.numel())
    if _keeps_error(ctx, message.sender):
        message = replace(message, is_precise=codec != _usual_codec(ctx, message))

    def decoded(payload: Tensor) -> Tensor:
        vector = (coding or Coding(codec)).of(like)
        if lazily and vector.goes_by_blocks:
            return vector.accept(payload)
        return vector.read(payload)

    try:
        return replace(message, payload=await ctx.compute(decoded, message.payload))
    except PayloadCorrupt as error:
        reject(ctx, message.sender, str(error))
        return None


def reject(mail: Mail, sender: int, why: str) -> None:
    """Warn the user of a damaged message, which is then treated as lost."""
    if isinstance(mail, LetterContext):
        mail.record("damaged_letters", 1.0)
        mail.warn_of(sender, PayloadCorrupt(why))
    else:
        notify("invalid", f"a message of peer {sender} is left out: {why}")


# ------------------------------------------------------------------------------------------ a merge


@dataclass(frozen=True, kw_only=True)
class Report(Message):
    """A learner's progress report to the syncers: it has done `step` training steps."""

    kind = "report"
    step_ns: int  # the median time of its recent steps
    interval: int | None = None  # with frequent merges: the steps that it wants between merges
    progress: int | None = None  # with frequent merges: see `Occasion`
    rate_percent: int | None = None  # these two limit the outer step: see `Occasion`
    gain_percent_max: int | None = None


@dataclass(frozen=True, kw_only=True)
class Pull(Message):
    """A syncer's request that a learner send fragment `part` of its model, to be merged.

    The learner's weights should be based on the global weights of `version`.
    """

    kind = "pull"
    version: int
    delay_max: int  # steps on that version for which the answer may be held back
    speedup_percent: int | None = None  # for learning-rate scaling: `Replica.speedup`; 0: none
    dense_ms: int | None = None  # the time that the links need for a dense merge of the model
    partial: tuple[int, ...] = ()  # see `form`

    @property
    def form(self) -> PartialFormat | None:
        """The format of a partial answer; None for a dense one."""
        return PartialFormat(*self.partial) if self.partial else None

    def __post_init__(self) -> None:
        is_complete = len(self.partial) == len(PartialFormat._fields)
        if self.partial and not (is_complete and PartialFormat(*self.partial).is_valid):
            raise PayloadCorrupt(f"a pull cannot ask for the format {self.partial[:8]}")


@dataclass(frozen=True, kw_only=True)
class Capacity(Message):
    """A learner's measurements at its local `step`, by which a syncer sizes the messages."""

    kind = "capacity"
    bytes_per_s: int  # from that syncer; 0: unknown
    rank_ns: int  # its `time_of_a_rank` for the whole model; 0: unknown


@dataclass(frozen=True, kw_only=True)
class PaperPull(Message):
    """A syncer's request for a learner's fragment, in the Decoupled DiLoCo paper's protocol.

    It replaces an unread request for any other fragment.
    """

    kind = "pull"
    fragment: int
    speedup_percent: int | None = None


@dataclass(frozen=True, kw_only=True)
class Answer(Message):
    """A learner's reply to the `Pull` of `step`: a fragment's weights, or their encoded change."""

    kind = "fragment"
    traffic = PAYLOAD
    version: int  # of the fragment, as the learner has last received it
    steps: int  # trained since then and not merged yet; likewise `tokens`
    tokens: int


@dataclass(frozen=True, kw_only=True)
class FrozenValues(Message):
    """The ranges of the flat vector that a learner no longer trains, beside its `Answer` of `step`.

    See `gossamer.decoupled.default.freezing`.
    """

    kind = "frozen"
    is_at_rest: int  # 1: they have taken the global weights
    starts: tuple[int, ...] = ()
    stops: tuple[int, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Update(Message):
    """A syncer's message to a learner with the merged weights of one fragment of the model."""

    kind = "update"
    traffic = PAYLOAD
    version: int
    merged_in: int  # the version of the last merge that the receiver was in
    merged_tokens: int  # the receiver's tokens in that merge


@dataclass(frozen=True, kw_only=True)
class StepUpdate(Update):
    """A syncer's compressed update: the encoded change of a fragment's weights in a merge."""

    minimum = LOST
    base_version: int  # that the step starts from
    checksum: int  # of the weights after the step, or `pending_weights.UNCHECKED`


class EmptyUpdate(Update):
    """A syncer's update with a fragment's version but no weights, as after a syncer's restart.

    It is sent under `codec_down`, when there is no new outer step to encode.
    """

    kind = "version"
    traffic = CONTROL


@dataclass(frozen=True, kw_only=True)
class LastMergeRequest(Message):
    """A request to merge a fragment immediately, from a learner that is about to exit."""

    kind = "last"
    version: int  # of the fragment that the learner's unmerged steps are based on


@dataclass(frozen=True, kw_only=True)
class Activity(Message):
    """A learner's message to another during a syncer outage, saying whether it still trains.

    `step` is the time in nanoseconds.
    """

    kind = "activity"
    gives_up: int = 0  # 1: it ends without its last merge
    version: int | None = None  # the oldest of its fragments'; None: it waits for its last merge


@dataclass(frozen=True, kw_only=True)
class Buffers(Message):
    """A learner's message to a syncer with chunk `part` of its model's buffers at local `step`."""

    kind = "buffers"
    is_current: int  # 0 if the values are too old to count


class MergedBuffers(Message):
    """A syncer's reply to the `Buffers` of `step`: that chunk, merged over all learners."""

    kind = "buffers"


@dataclass(frozen=True, kw_only=True)
class ChangedBuffers(Message):
    """A learner's word, at its local `step`, that chunks of its large buffers have changed."""

    kind = "changed_buffers"
    round_ms: int  # the duration of its rounds
    bytes_per_s: int  # from that syncer; 0: unknown
    chunk_bytes: tuple[int, ...] = ()  # 0 for a chunk that is unchanged, or needs no pull


class BufferPull(Message):
    """A syncer's request for chunk `part`, in reply to the `ChangedBuffers` of `step`."""

    kind = "buffer_pull"


@dataclass(frozen=True, kw_only=True)
class TokensTrained(Message):
    """A learner's report of the tokens that it has trained on in its `step` steps since joining."""

    kind = "trained"
    tokens: int


@dataclass(frozen=True, kw_only=True)
class TokensTotal(Message):
    """A syncer's message with the total tokens that all learners have trained on.

    `step` holds the same number.
    """

    kind = "total"
    tokens: int


# ----------------------------------------------------------------------------------------- recovery


@dataclass(frozen=True, kw_only=True)
class WeightsRequest(Message):
    """A learner's request for a fragment's weights, as it cannot apply a `StepUpdate`.

    `step` is the learner's local step.
    """

    kind = "lacks"
    update_step: int
    held: tuple[int, ...] = ()  # see `GlobalWeights.held`


@dataclass(frozen=True, kw_only=True)
class ExactUpdate(Update):
    """A syncer's reply to a `WeightsRequest`: a fragment's missed updates, or a snapshot.

    It has a kind of its own, so that no later `StepUpdate` replaces it in transit.
    """

    kind = "exact"
    minimum = LOST  # for `pending_weights.UNCHECKED`
    replay: tuple[int, ...] = ()  # see `GlobalWeights.reply`


@dataclass(frozen=True, kw_only=True)
class WeightsReceipt(Message):
    """A learner's word, at its local `step`, that a fragment's `ExactUpdate` has arrived."""

    kind = "receipt"
    version: int | None = None  # that the learner has with it


@dataclass(frozen=True, kw_only=True)
class RestoreRequest(Message):
    """A request for a learner's copy of the global weights, from a syncer that has lost merges."""

    kind = "restore"
    minimum = LOST
    fragment: int
    held: tuple[int, ...] = ()  # see `GlobalWeights.held`


@dataclass(frozen=True, kw_only=True)
class RestoredWeights(Message):
    """A learner's reply to the `RestoreRequest` of `step`: missed updates, or a snapshot."""

    kind = "received"
    traffic = PAYLOAD
    version: int
    total_tokens: int  # in its newest `TokensTotal`
    replay: tuple[int, ...] = ()  # see `GlobalWeights.reply`


class VersionRequest(Message):
    """A syncer's question for a learner's version of a fragment; `step` is its time in ns."""

    kind = "version_request"


@dataclass(frozen=True, kw_only=True)
class Version(Message):
    """A learner's reply to the `VersionRequest` of `step`."""

    kind = "held_version"
    version: int


@dataclass(frozen=True, kw_only=True)
class UnsentError(Message):
    """A former owner's rounding error of a fragment, for the new one; `step` is its version."""

    kind = "unsent_error"
    traffic = PAYLOAD


class LogRequest(RestoreRequest):
    """A syncer's request for the newest updates of a fragment in a learner's log."""

    kind = "log_request"


@dataclass(frozen=True, kw_only=True)
class LoggedUpdates(Message):
    """A learner's reply to the `LogRequest` of `step`."""

    kind = "logged"
    traffic = PAYLOAD
    minimum = LOST
    entries: tuple[int, ...] = ()  # see `GlobalWeights.newest_logged`


# ----------------------------------------------------------------- syncers that divide the learners


@dataclass(frozen=True, kw_only=True)
class AnswerToRelay(Answer):
    """A learner's `Answer`, sent to its own site's syncer to be forwarded to syncer `puller`."""

    kind = "relayed"
    puller: int


@dataclass(frozen=True, kw_only=True)
class RelayedAnswer(Answer):
    """A learner's `Answer` as one syncer forwards it to another.

    The payload is the difference from the forwarding syncer's copy of the fragment.
    """

    kind = "share"
    copy_version: int
    copy_checksum: int


@dataclass(frozen=True, kw_only=True)
class MergedGradient(Message):
    """A syncer sends the others a merge's outer gradient, so that all take the same step."""

    kind = "merged"
    traffic = PAYLOAD
    base_checksum: int  # of the copy that the step starts from
    numbers: tuple[int, ...] = ()  # those of the merge's `Occasion`, then each learner's tokens


@dataclass(frozen=True, kw_only=True)
class CopyRequest(Message):
    """A syncer asks another for a newer copy of a fragment; `step` is the time in nanoseconds."""

    kind = "behind"
    version: int


@dataclass(frozen=True, kw_only=True)
class Copy(Message):
    """A syncer's reply to another's `CopyRequest`: a fragment's weights and outer momentum.

    `step` is their version.
    """

    kind = "whole"
    traffic = PAYLOAD
    is_exact = True
    merged_in: tuple[int, ...] = ()  # by learner, as in `Update`
    merged_tokens: tuple[int, ...] = ()


# ------------------------------------------------------------- outside the method, and on no tape


@dataclass(frozen=True, kw_only=True)
class Fetch(Message):
    """A process asks a peer for a fragment's weights; `step` is the time in nanoseconds."""

    kind = "fetch"
    min_version: int
    held: tuple[int, ...] = ()  # see `GlobalWeights.held`


@dataclass(frozen=True, kw_only=True)
class Weights(Message):
    """A peer's reply to the `Fetch` of `step`: a fragment's missed updates, or a snapshot."""

    kind = "weights"
    traffic = PAYLOAD
    minimum = LOST
    version: int
    num_bytes: int = 0  # of the payload that a `NoWeights` would have had
    replay: tuple[int, ...] = ()  # see `GlobalWeights.reply`


class NoWeights(Weights):
    """A reply to a `Fetch` without weights, as the peer's version is below `min_version`."""

    kind = "no_weights"
    traffic = CONTROL


@dataclass(frozen=True, kw_only=True)
class FetchMetadata(Message):
    """A request for a peer's `Metadata`: the parameter layout, or state other than weights."""

    kind = "fetch_metadata"
    min_version: int
    generation: int | None = None  # asks only for what a learner of this generation has sent


@dataclass(frozen=True, kw_only=True)
class Metadata(Message):
    """A reply to `FetchMetadata`: the parameter layout, or a worker's state other than weights."""

    kind = "metadata"
    minimum = LOST
    version: int = 0  # of a remainder: the rounds that its learner had completed
    origin: tuple[int, ...] = ()  # that learner, its generation and its incarnation


class Remainder(Metadata):
    """A message with a worker's training state, except its weights and inner optimizer.

    `step` is the time of sending.
    """

    kind = "remainder"


@dataclass(frozen=True, kw_only=True)
class RoundPassed(Message):
    """A learner tells the syncers that it has completed `step` rounds."""

    kind = "passed"
    checkpoint_every: int  # 0: as the run plans


@dataclass(frozen=True, kw_only=True)
class Stopping(Message):
    """A learner's notice that a signal is stopping it: syncers must stay for its last merge."""

    kind = "ending"
    incarnation: int | None = None  # None: it needs no merge any more


class Done(Message):
    """A learner's notice that it has finished training, and waits for the final model.

    `step` is the learner's incarnation, which tells its restarted processes apart.
    """

    kind = "done"


class HasFinalModel(Message):
    """A receipt from a site that came late: it has fetched the final model, or will not.

    `step` is that of the `Remainder` message which belongs to that model.
    """

    kind = "final_receipt"


class HasBounds(Message):
    """A site's notice that the final model may have left the bounds that its loop enforces.

    The site is ready to restore them with the other sites. The kind has its name from pruning.
    """

    kind = "has_lost_zeros"


class HasConcluded(Message):
    """A site's notice that its Trainer has done its last evaluation and offers its best model."""

    kind = "has_concluded"
