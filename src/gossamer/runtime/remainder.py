"""Weights alone are not enough to start from: the *remainder* is the rest of a worker's state.

It has the buffers, counters, schedule and data position, but no inner optimizer. Learners send it
to the syncers at boundaries, which keep the newest for joiners and save it with their merges.
"""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

import safetensors.torch
import torch
from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.state import (
    ema_names,
    kept_from,
    kept_of,
    progress_of,
    set_progress,
    shared_tensors,
    state_scalars,
    tensors_by_name,
    with_tensors,
)
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.letters import Mail
from gossamer.decoupled.messages import Metadata, Remainder, read_all
from gossamer.methods.base import state_of
from gossamer.runtime.identity.description import check_model
from gossamer.training.replica import Replica
from gossamer.training.sharding import gathered

_WEIGHTS = ("parameters", "state.anchor")


class Loan(NamedTuple):
    """The origin of a state that was fetched from the syncers, from which a replay builds it again.

    Args:
        remainder: its learner, that one's generation and incarnation, and the round.
        fragments: likewise of each fragment's syncer, and the version.
    """

    remainder: Sequence[int]
    fragments: Sequence[Sequence[int]]


def remainder_of(replica: Replica, state: MethodState, *, has_ema: bool = True) -> Tensor:
    """Return a learner's state without its weights and its inner optimizer, as bytes."""
    named = tensors_by_name(replica, shared_tensors(state)) | kept_of(replica)
    left_out = {*_WEIGHTS} if has_ema else {*_WEIGHTS, *ema_names(replica)}
    tensors = {
        name: gathered(tensor).to("cpu", copy=True).contiguous()
        for name, tensor in named.items()
        if name not in left_out and not tensor.is_meta
    }
    document = {"state": state_scalars(state), "model": replica.model, "schedule": replica.schedule}
    tensors["document"] = _as_tensor(json.dumps(document | progress_of(replica)).encode())
    return _as_tensor(safetensors.torch.save(tensors))


def read_remainder(content: Tensor, replica: Replica) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return a remainder's tensors and plain values. Raises `ConfigError` for another model."""
    tensors = safetensors.torch.load(gathered(content).cpu().numpy().tobytes())
    document = json.loads(tensors["document"].numpy().tobytes())
    check_model(document["model"], replica.model, "the syncer", [*tensors, *_WEIGHTS])
    return tensors, document


def with_remainder(content: Tensor, replica: Replica, blank: MethodState) -> MethodState:
    """Complete a replica that has its weights, and return the state of which `blank` has them."""
    tensors, document = read_remainder(content, replica)
    for name, target in tensors_by_name(replica, shared_tensors(blank)).items():
        if name not in _WEIGHTS and target.numel() and not target.is_meta:
            target.copy_(tensors[name])
    set_progress(replica, document)
    replica.schedule = document["schedule"] or replica.schedule
    replica.kept = kept_from(tensors, replica)
    state = with_tensors(type(blank), shared_tensors(blank), document["state"])
    if isinstance(state, LearnerState) and state.held_steps:
        state.owner = -1  # those steps were in the sender's own weights
    return state


def as_joiner(content: Tensor, replica: Replica, blank: MethodState, loan: Loan) -> MethodState:
    """Do as `with_remainder` does, for a learner that has no part in its sender's work."""
    samples = replica.samples_completed
    state = state_of(LearnerState, with_remainder(content, replica, blank))
    replica.samples_completed, replica.update_history = samples, {}
    state.owner = -1  # even if the sender was an earlier process of this learner
    state.versions = state.versions.new_tensor([version for *_, version in loan.fragments])
    return state


def _as_tensor(content: bytes) -> Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


class NewestRemainder:
    """A syncer's copy of the furthest learner's remainder.

    Args:
        saved: the remainder in the syncer's checkpoint.
        is_lost: the syncer has lost its weights, and takes two rounds to restore them.
    """

    def __init__(self, mail: Mail, saved: Metadata | None = None, *, is_lost: bool = False) -> None:
        self._mail = mail
        self._newest = saved
        self._furthest: tuple[int, ...] = ()  # generation and round
        self._rounds_to_skip = 2 * is_lost

    def __call__(self) -> Metadata | None:
        """Read the learners' messages, and return the remainder."""
        for sent in read_all(self._mail, Remainder):
            if (position := (*sent.origin[1:2], sent.version)) > self._furthest:
                self._furthest = position
                self._rounds_to_skip -= 1
                if self._rounds_to_skip < 0:
                    self._newest = Metadata(**vars(sent))
        return self._newest
