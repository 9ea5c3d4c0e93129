"""Lets a worker start from the syncers' state, or from another's checkpoint in the bucket.

Syncers hold only the weights. So learners send them the *remainder* of their state at boundaries:
buffers, counters, schedule and data position, but no inner optimizer. Syncers save the newest with
their merges. These letters are outside the method, like those of `user_learners`.

Merges go on while a learner borrows. Each fragment comes whole and with its version, so the updates
that arrive meanwhile apply as usual. See also `membership.resuming`.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import safetensors.torch
import torch
from torch import Tensor

from gossamer.cluster.process.user_learners import REPEAT_S
from gossamer.cluster.storage.checkpoint import Remainder, WorkerCheckpoints
from gossamer.cluster.storage.remote import Home, UrlCopy
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.comm.context import MethodState
from gossamer.comm.state import (
    kept_from,
    kept_of,
    progress_of,
    set_progress,
    shared_tensors,
    state_scalars,
    tensors_by_name,
    with_tensors,
)
from gossamer.comm.syncers.learner import LearnerState
from gossamer.comm.syncers.letters import LOST, NOTHING, Letter
from gossamer.comm.syncers.syncer import SyncerState
from gossamer.comm.traffic import CONTROL
from gossamer.errors import OutOfSync, PayloadCorrupt
from gossamer.methods.base import state_of
from gossamer.mixing.fragments import Fragment
from gossamer.runtime.identity.description import check_model
from gossamer.sharding import gathered
from gossamer.training.layout import gather, scatter
from gossamer.training.replica import Replica
from gossamer.utils.checkpoint_folders import remove
from gossamer.utils.run_files import round_name

REMAINDER, BORROW, LENT = "remainder", "borrow", "lent"
SMALL_BYTES = 1 << 20  # a larger remainder is sent by one learner, in rounds that are saved
_WEIGHTS = ("parameters", "state.anchor")
_POLL_S = 0.05


class Loan(NamedTuple):
    """The origin of a borrowed state, from which a replay builds it again.

    Args:
        remainder: its learner, that one's generation and incarnation, and the round.
        fragments: likewise of each fragment's syncer, and the version.
    """

    remainder: Sequence[int]
    fragments: Sequence[Sequence[int]]


def load_from_bucket(
    theirs: Home, round_index: int, replica: Replica, blank: MethodState
) -> MethodState:
    """Load another worker's checkpoint, by way of a temporary folder. Raises `OutOfSync`."""
    copy, checkpoints = (
        UrlCopy(theirs, stem=WorkerCheckpoints.stem),
        WorkerCheckpoints(theirs.folder),
    )
    try:
        copy.fetch(round_name(round_index))
        if not checkpoints.verify(round_index):
            raise OutOfSync(f"{copy.url} has no whole checkpoint of round {round_index}")
        state = checkpoints.load(round_index, replica, blank)
    finally:
        remove(theirs.folder)
    state.residuals.clear()  # as in a donor's state
    return state


def remainder_of(replica: Replica, state: MethodState) -> Tensor:
    """Return a learner's state without its weights and its inner optimizer, as bytes."""
    named = tensors_by_name(replica, shared_tensors(state)) | kept_of(replica)
    tensors = {
        name: gathered(tensor).to("cpu", copy=True).contiguous()
        for name, tensor in named.items()
        if name not in _WEIGHTS
    }
    document = {"state": state_scalars(state), "model": replica.model, "schedule": replica.schedule}
    tensors["document"] = _as_tensor(json.dumps(document | progress_of(replica)).encode())
    return _as_tensor(safetensors.torch.save(tensors))


def read_remainder(content: Tensor, replica: Replica) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return a remainder's tensors and plain values. Raises `ConfigError` for another model."""
    tensors = safetensors.torch.load(content.numpy().tobytes())
    document = json.loads(tensors["document"].numpy().tobytes())
    check_model(document["model"], replica.model, "the syncer", [*tensors, *_WEIGHTS])
    return tensors, document


def with_remainder(content: Tensor, replica: Replica, blank: MethodState) -> MethodState:
    """Complete a replica that has its weights, and return the state of which `blank` has them."""
    tensors, document = read_remainder(content, replica)
    for name, target in tensors_by_name(replica, shared_tensors(blank)).items():
        if name not in _WEIGHTS and target.numel():
            target.copy_(tensors[name])
    set_progress(replica, document)
    replica.schedule = document["schedule"] or replica.schedule
    replica.kept = kept_from(tensors, replica)
    return with_tensors(type(blank), shared_tensors(blank), document["state"])


def as_joiner(content: Tensor, replica: Replica, blank: MethodState, loan: Loan) -> MethodState:
    """Do as `with_remainder` does, for a learner that has no part in the lender's work."""
    samples = replica.samples_completed
    state = state_of(LearnerState, with_remainder(content, replica, blank))
    replica.samples_completed, replica.update_history = samples, {}
    state.owner = -1  # even if the lender was an earlier process of this learner
    state.versions = state.versions.new_tensor([version for *_, version in loan.fragments])
    return state


def _as_tensor(content: bytes) -> Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


def put_weights(replica: Replica, piece: Sequence[slice], values: Tensor) -> None:
    """Write a fragment of a syncer's weights to the replica. Raises `PayloadCorrupt`."""
    if values.shape != (sum(span.stop - span.start for span in piece),):
        raise PayloadCorrupt("a syncer has sent weights that do not fit this program's model")
    scatter(replica.parameters, piece, values)


async def lend(
    transport: GrpcTransport,
    state: SyncerState,
    fragments: Sequence[Fragment],
    newest: Callable[[], tuple[Remainder | None, tuple[int, ...]]],
    compute: Callable[[Callable[[], Any]], Awaitable[Any]] | None,
) -> None:
    """Send learners what they ask a syncer for: the remainder, or a fragment; never returns.

    Args:
        newest: returns the remainder, and its origin if that is known; see `Loan`.
        compute: runs work in the thread of the merges, if they have one.
    """

    def copy(p: int) -> tuple[Tensor, tuple[int, ...]]:
        if p >= len(fragments) or (version := int(state.versions[p])) == LOST:
            return NOTHING, ()
        return gather(state.point, fragments[p].slices), (version,)

    while True:
        await asyncio.sleep(_POLL_S)
        remainder, origin = newest()
        for learner, kind, _ in transport.arrived():
            if kind == BORROW and (asked := transport.poll(learner, kind)) is not None:
                answer = partial(transport.post, learner, LENT, step=asked.step)
                if asked.note:
                    work = partial(copy, abs(asked.note[0]))
                    values, note = await compute(work) if compute else work()
                    answer(values, note=note)
                    del values
                else:
                    content = NOTHING if remainder is None else remainder.content
                    answer(content, note=origin, traffic=CONTROL)


async def borrow(
    transport: GrpcTransport,
    check: Callable[[int], None],
    timeout_s: float,
    syncer: int,
    *note: int,
) -> Letter:
    """Return a syncer's fragment of this number, or without one its remainder; see `lend`.

    Args:
        check: called with the syncer while this waits; raises if the wait is in vain.
        timeout_s: after which an answer counts as lost; it doubles each time.
    """
    first = time.monotonic_ns()
    while True:
        request, until_s, seen = time.monotonic_ns(), time.monotonic() + timeout_s, 0
        while time.monotonic() < until_s:
            check(syncer)
            transport.post(syncer, BORROW, NOTHING, step=request, note=note, traffic=CONTROL)
            seen = await transport.mail(seen, REPEAT_S)
            if (letter := transport.poll(syncer, LENT)) is not None and letter.step >= first:
                return letter
        timeout_s *= 2
