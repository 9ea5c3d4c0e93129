"""Digests that show whether all workers are about to adopt the same bits, and which one differs.

An average that all adopt is handed out in parts, each by its owner. A worker votes for it with a
digest of the parts that it holds. Attempts after the first vote with one digest for each owner, so
that an owner that hands out different parts can be told from a receiver that spoils them.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.comm.context import Context
from gossamer.comm.ledger import BALLOT
from gossamer.errors import CollectiveFailed, ResultsDiffer

DISPUTES_MAX = 3  # attempts with results that differ until who differs has to leave

NO = 0
"""The digest of a worker that holds no complete result."""

_RAISED = 0xA5A5_5A5A_C3C3_3C3C  # a `Flag` that is set: no damage is likely to make 0 of it


@dataclass
class Flag:
    """A bit that goes with the votes: after an average it is set on all, if it was on one."""

    is_set: bool


def digest_of(numbers: Sequence[int], num_bytes: int = 8) -> int:
    """Return a positive number of at most `num_bytes` that differs between sequences."""
    text = ",".join(map(str, numbers)).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=num_bytes).digest(), "big") or 1


def ballot_of(
    checksums: Sequence[Sequence[int]] | None, num_owners: int, attempt: int, flag: Flag | None
) -> Tensor:
    """Return a worker's vote: one digest, or one for each owner after the first attempt.

    Args:
        checksums: by owner, of the parts that came from it; None for a vote against the result.
        flag: follows the digests; all workers of the average have one, or none has.
    """
    if checksums is None:
        digests = [NO] * num_owners
    else:
        digests = [digest_of(of_owner) for of_owner in checksums]
    if attempt == 0:
        digests = [NO if checksums is None else digest_of(digests)]
    if flag is not None:
        digests.append(_RAISED if flag.is_set else 0)
    return torch.tensor(digests, dtype=BALLOT)


def check_votes(what: str, ballots: Mapping[int, Tensor | None], flag: Flag | None) -> None:
    """Raise `CollectiveFailed` unless all workers have voted for one result.

    Args:
        what: the average that they vote on.
        ballots: by worker, in order; None: not heard.
        flag: this worker's; set if the result holds and any vote has it set.

    Raises `ResultsDiffer` where all have a result, and not the same.
    """
    heard = {worker: ballot for worker, ballot in ballots.items() if ballot is not None}
    votes = {worker: tuple(ballot.tolist()) for worker, ballot in heard.items()}
    flags = set[int]()
    if flag is not None:
        flags = {vote[-1] for vote in votes.values()}
        votes = {worker: vote[:-1] for worker, vote in votes.items() if vote[-1] in (0, _RAISED)}
    if len(votes) < len(ballots) or any(NO in vote for vote in votes.values()):
        raise CollectiveFailed(what)
    if differing := who_differs(votes):
        raise ResultsDiffer(what, differing)
    if flag is not None:
        flag.is_set = _RAISED in flags


class Disputes:
    """Attempts at one average that ended with results that differ."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()  # by epoch, as who differs may have left since

    def count(self, ctx: Context, epoch: int, error: CollectiveFailed) -> None:
        """Take note of a failed attempt with the members of `epoch`.

        Raises it where results differed `DISPUTES_MAX` times and this worker's was the other one.
        The others then go on without this worker. Raises it also after twice as many, as then who
        differs does not know it, and nobody would ever go on.
        """
        if not isinstance(error, ResultsDiffer):
            return
        ctx.record("differing_results", 1.0)
        self._counts[epoch] += 1
        if self._counts[epoch] >= DISPUTES_MAX * (1 if ctx.worker in error.workers else 2):
            raise error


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
    place = list(votes).index(left_out)
    others = [vote for worker, vote in votes.items() if worker != left_out]
    if len(others[0]) == len(votes):  # a digest for each owner
        others = [vote[:place] + vote[place + 1 :] for vote in others]
    return len(set(others)) == 1
