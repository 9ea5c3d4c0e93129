"""Digests that show whether all workers are about to adopt the same bits, and which one differs.

An average that all adopt is handed out in parts, each by its owner. A worker votes for it with a
digest of the parts that it holds. Attempts after the first vote with one digest for each owner, so
that an owner that hands out different parts can be told from a receiver that spoils them. A vote
against the result names the workers whose messages were invalid (shape, type, NaN, a round that
cannot have begun).

Without the vote one faulty host could let the replicas drift apart unnoticed. The digest takes one
pass over the result (30 ms for 400 MB). A malformed vote does not count, unless it should have
carried a flag. A worker has to leave if it has spoilt three attempts at an average, or alone has
voted against thirty. It ends itself if it notices that; as it may not, the others report it
(`Context.blame`).
"""

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.comm.coding import AS_IS
from gossamer.comm.context import Context, Round
from gossamer.comm.ledger import BALLOT
from gossamer.errors import (
    CollectiveFailed,
    LinkFailed,
    PayloadCorrupt,
    PeerLost,
    ResultsDiffer,
    ResultVetoed,
    TimedOut,
    WorkerFaulty,
)

NO = 0
"""The digest of a worker that holds no complete result."""

_INVALID = 1  # in a vote against the result: a message of this worker was invalid
_RAISED = 0xA5A5_5A5A_C3C3_3C3C  # a `Flag` that is set: no damage is likely to make 0 of it


@dataclass
class Flag:
    """A bit that is sent with the votes: after an average all have it set, if any worker had."""

    is_set: bool


def digest_of(numbers: Sequence[int], num_bytes: int = 8) -> int:
    """Return a positive number of at most `num_bytes` that differs between sequences."""
    text = ",".join(map(str, numbers)).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=num_bytes).digest(), "big") or 1


def ballot_of(
    checksums: Sequence[Sequence[int]] | None,
    invalid: Sequence[bool],
    attempt: int,
    flag: Flag | None,
) -> Tensor:
    """Return a worker's vote: one digest, or one for each owner after the first attempt.

    Args:
        checksums: by owner, the checksum of the parts that came from it; None for a vote against
            the result.
        invalid: by owner, whether a message of it was invalid; never for the voter itself.
        flag: follows the digests; all workers of the average have one, or none has.
    """
    if checksums is None:
        digests = [_INVALID if is_invalid else NO for is_invalid in invalid]
    else:
        digests = [digest_of(of_owner) for of_owner in checksums]
    if attempt == 0:
        digests = [NO if checksums is None else digest_of(digests)]
    if flag is not None:
        digests.append(_RAISED if flag.is_set else 0)
    return torch.tensor(digests, dtype=BALLOT, device="cpu")


class Vote:
    """A ballot as it is sent. After the first attempt it ends with the number of its attempt.

    Otherwise a worker that mislabels its attempts would look like one on a lossy link.
    """

    def __init__(self, ballot: Tensor, attempt: int) -> None:
        self._length = len(ballot)
        self._stamp = [attempt] if attempt else []
        self.payload = torch.tensor(ballot.tolist() + self._stamp, dtype=BALLOT, device="cpu")
        self._form = AS_IS.of(self.payload)

    def read(self, payload: Tensor) -> Tensor:
        """Return a peer's ballot; raise `PayloadCorrupt` unless it is one of this attempt."""
        payload = self._form.read(payload)
        if not self._stamp:
            return payload
        if payload[self._length :].tolist() != self._stamp:
            raise PayloadCorrupt("a vote of another attempt")
        return payload[: self._length]


def agrees(vote: Tensor, own: Tensor, flag: Flag | None) -> bool:
    """Return whether a vote is well-formed, and has the digests of this worker's own."""
    if flag is None:
        return vote.tolist() == own.tolist()
    *digests, raised = vote.tolist()
    return digests == own.tolist()[:-1] and raised in (0, _RAISED)


def check_votes(what: str, ballots: Mapping[int, Tensor | None], flag: Flag | None) -> None:
    """Raise `CollectiveFailed` unless all workers have voted for one result.

    Args:
        what: the average that they vote on.
        ballots: each worker's ballot, in order; None: not received.
        flag: this worker's; set if the result holds and any vote has it set.

    Raises `ResultsDiffer` where all have a result, and not the same; `WorkerFaulty` where a vote
    reports invalid messages; and `ResultVetoed` where all have voted and only one has no result.
    """
    received = {worker: ballot for worker, ballot in ballots.items() if ballot is not None}
    votes = {worker: tuple(ballot.tolist()) for worker, ballot in received.items()}
    flags = set[int]()
    if flag is not None:
        flags = {vote[-1] for vote in votes.values()}
        votes = {worker: vote[:-1] for worker, vote in votes.items() if vote[-1] in (0, _RAISED)}
    against = [worker for worker, vote in votes.items() if NO in vote]
    if len(votes) < len(ballots) or against:
        _check_complaints(what, list(ballots), votes)
        if len(votes) == len(ballots) and len(against) == 1:
            raise ResultVetoed(what, against[0])
        raise CollectiveFailed(what)
    if differing := who_differs(votes):
        raise ResultsDiffer(what, differing)
    if flag is not None:
        flag.is_set = _RAISED in flags


def _check_complaints(
    what: str, workers: Sequence[int], votes: Mapping[int, tuple[int, ...]]
) -> None:
    """Raise `WorkerFaulty` if votes report invalid messages.

    It names the workers that most others complain of. If there are none, it names those that most
    complaints are about or from, as a receiver may be at fault too.
    """
    complaints = [
        (voter, sender)
        for voter, vote in votes.items()
        for sender, digest in zip(workers, vote, strict=False)
        if digest == _INVALID and NO in vote
    ]
    if not complaints:
        return
    made, got = (Counter(ends) for ends in zip(*complaints, strict=True))
    blame = {worker: (made[worker] + got[worker], got[worker]) for worker in workers}
    faulty = tuple(worker for worker in workers if 2 * got[worker] > len(workers) - 1)
    faulty = faulty or tuple(worker for worker in workers if blame[worker] == max(blame.values()))
    names = ", ".join(f"worker {worker}" for worker in faulty)
    raise WorkerFaulty(
        f"{what}: messages between {names} and the others have a wrong shape, type or "
        f"round, or values that are not finite. Check that it runs the same code as they do, and "
        f"look for faulty memory there",
        faulty,
    )


class Disputes:
    """The failed attempts at one average, and the workers that are to blame for them.

    Attributes:
        may_be_ahead: peers that are believed if they send messages of a later round. Such a peer
            has had this worker's vote for a result, and has not voted against that result itself.
        gone: a peer that was reported as gone in the last attempt; None if there was none.
        malformed: peers whose vote in the last attempt was invalid; the next vote names them.
    """

    def __init__(self) -> None:
        # By epoch, as a faulty worker may have left since, and by what is held against whom.
        self._counts: Counter[tuple[int, type, tuple[int, ...]]] = Counter()
        self.may_be_ahead: set[int] = set()  # membership tests only
        self.gone: int | None = None
        self.malformed: set[int] = set()  # membership tests only

    async def count(self, ctx: Context, round_: Round, error: CollectiveFailed) -> None:
        """Count a failed attempt with the members of `round_`.

        When faulty workers have spoilt too many, they raise the error. The others blame them, and
        wait for a deadline or until one has left. Where all are blamed, the coordinator chooses.
        """
        if not isinstance(error, WorkerFaulty):
            return
        differ = isinstance(error, ResultsDiffer)
        if differ:
            ctx.record("differing_results", 1.0)
        dispute = round_.members.epoch, type(error), () if differ else error.workers
        self._counts[dispute] += 1
        if self._counts[dispute] % error.attempts_max:
            return
        if ctx.worker in error.workers and error.workers != round_.members.workers:
            raise error
        ctx.blame(error)
        last = max(worker for worker in error.workers if worker != ctx.worker)
        await wait_for_change(ctx, round_, last, ctx.deadline)


async def wait_for_change(ctx: Context, round_: Round, peer: int, timeout_s: float) -> None:
    """Wait until a peer leaves or the round is planned anew; raise `OutOfSync` if it finished."""
    with suppress(LinkFailed, PeerLost, TimedOut):
        await ctx.recv(peer, round_.tag("farewell"), timeout=timeout_s)  # which nobody sends


def who_differs(votes: Mapping[int, tuple[int, ...]]) -> tuple[int, ...]:
    """Return the workers whose results differ from the others'; nobody where all agree.

    That is the one worker without which, and without whose own part, all would agree. Where there
    are two such, an owner and a receiver, it is the one that the majority differs from. Where no
    majority agrees, it is everybody.
    """
    if len(set(votes.values())) < 2:
        return ()
    culprits = [worker for worker in votes if _agree_without(votes, worker)]
    if len(culprits) == 1:
        return (culprits[0],)
    common, count = Counter(votes.values()).most_common(1)[0]
    if 2 * count <= len(votes):
        return tuple(votes)
    return tuple(worker for worker, vote in votes.items() if vote != common)


def _agree_without(votes: Mapping[int, tuple[int, ...]], left_out: int) -> bool:
    """Return whether all workers but one agree on all parts but its own."""
    position = list(votes).index(left_out)
    others = [vote for worker, vote in votes.items() if worker != left_out]
    if len(others[0]) == len(votes):  # a digest for each owner
        others = [vote[:position] + vote[position + 1 :] for vote in others]
    return len(set(others)) == 1
