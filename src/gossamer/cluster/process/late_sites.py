"""The final model for a program that comes too late to train.

One that waits when the others end gets it from the first of them, in letters outside the method.
A later one reads a finished worker's files, beside its own folder or in the bucket.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from torch import Tensor

from gossamer.cluster.process import lending
from gossamer.cluster.process.member import Member
from gossamer.cluster.process.run_end import finished_workers
from gossamer.cluster.process.user_learners import REPEAT_S
from gossamer.cluster.storage.checkpoint import WorkerCheckpoints
from gossamer.cluster.storage.mirror import BucketMirror
from gossamer.cluster.storage.remote import Home
from gossamer.cluster.storage.results import read_final, read_summary
from gossamer.cluster.storage.selection import read_label
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.comm.context import MethodState
from gossamer.comm.state import kept_from, set_progress
from gossamer.comm.syncers.letters import NOTHING
from gossamer.comm.traffic import CONTROL
from gossamer.errors import CheckpointError
from gossamer.membership.protocol import View
from gossamer.notices import notify
from gossamer.runtime.identity.description import check_model
from gossamer.sharding import gathered
from gossamer.training.replica import Replica
from gossamer.utils.checkpoint_folders import STATE
from gossamer.utils.run_files import FINAL, SUMMARY, round_name, worker_name
from gossamer.utils.stored_tensors import StoredTensors

_WEIGHTS, _REST, _RECEIPT = "final_weights", "final_rest", "final_receipt"


class LateArrival:
    """The ways of one worker to the final model, should it come too late."""

    _handed: tuple[Tensor, Tensor] | None = None  # while it waited

    async def receive_during(
        self, entering: Awaitable[MethodState | None], member: Member
    ) -> MethodState | None:
        """Return the result of `entering`, and keep a model that is handed out meanwhile."""
        receiving = asyncio.create_task(receive(member.transport))
        try:
            state = await entering
        finally:
            handed = None if receiving.cancel() else receiving.result()
        trains = state is not None and state.rounds_completed < member.last_round
        self._handed = None if trains else handed
        return state

    def load(
        self, member: Member, replica: Replica, home: Home | None, *, is_averaged: bool
    ) -> bool:
        """Give the replica the others' result, and return whether that was to be had."""
        if self._handed is not None:
            load_received(replica, *self._handed)
            self._handed = None
            return True
        workers = [peer.worker for peer in finished_workers(member.view())]
        rounds = 0 if member.view().early_end else member.last_round
        return home is not None and load_saved(
            replica, home, member.run_id, rounds, workers, is_averaged=is_averaged
        )


def waiting_in(view: View) -> set[int]:
    """Return the workers that have joined, and have no state."""
    return {
        p.worker for p in view.peers if p.role == "worker" and p.phase in ("waiting", "joining")
    }


async def hand_out(
    transport: GrpcTransport,
    weights: Tensor,
    rest: Tensor,
    waiting: Callable[[], set[int]],
    deadline_s: float,
) -> None:
    """Send the model to the `waiting` workers, until they have it or the transfers stand still."""
    lacking, step = waiting(), time.monotonic_ns()
    for worker in sorted(lacking):
        transport.post(worker, _REST, rest, step=step, traffic=CONTROL)
        transport.post(worker, _WEIGHTS, weights, step=step)
    seen, sent, moved_s = 0, 0, time.monotonic()
    while lacking and time.monotonic() < moved_s + deadline_s:
        seen = await transport.mail(seen, REPEAT_S)
        lacking = {w for w in lacking & waiting() if transport.poll(w, _RECEIPT) is None}
        if transport.counters.bytes_sent > sent:
            sent, moved_s = transport.counters.bytes_sent, time.monotonic()


async def receive(transport: GrpcTransport) -> tuple[Tensor, Tensor]:
    """Wait for the weights and the rest that a worker hands out."""
    seen, found = 0, dict[str, Tensor]()
    while True:
        seen = await transport.mail(seen)
        for worker, kind, _ in transport.arrived():
            if kind in (_WEIGHTS, _REST) and (letter := transport.poll(worker, kind)):
                found[kind] = letter.payload
                if found.keys() == {_WEIGHTS, _REST}:
                    transport.post(worker, _RECEIPT, NOTHING, step=letter.step, traffic=CONTROL)
                    return found[_WEIGHTS], found[_REST]


def load_received(replica: Replica, weights: Tensor, rest: Tensor) -> None:
    """Write the result of `receive` to a replica. Raises `ConfigError` for another model."""
    schedule = replica.schedule
    lending.with_remainder(gathered(rest).cpu(), replica, MethodState())
    lending.put_weights(replica, [slice(0, replica.layout.numel)], weights)
    replica.schedule = schedule


def load_saved(
    replica: Replica,
    home: Home,
    run_id: str,
    rounds: int,
    workers: Iterable[int],
    *,
    is_averaged: bool,
) -> bool:
    """Load the model of one of these finished workers; return whether any has it.

    Args:
        rounds: the fewest that its result must have, as an earlier end may have left one.
        is_averaged: the model is not that of the worker's last checkpoint.
    """
    load = partial(_load_from, replica, run_id=run_id, rounds=rounds, is_averaged=is_averaged)
    for worker in workers:
        theirs = home.below(worker_name(worker), run_id=run_id)
        try:
            if theirs.url is None:
                is_loaded = load(theirs.folder, lambda _: None)
            else:
                theirs.folder.parent.mkdir(parents=True, exist_ok=True)
                with tempfile.TemporaryDirectory(prefix=".late-", dir=theirs.folder.parent) as name:
                    is_loaded = load(Path(name), BucketMirror(Path(name), theirs.url).get)
        except (CheckpointError, OSError) as error:
            notify("model_not_fetched", f"the final model of worker {worker} is left out: {error}")
            continue
        if is_loaded:
            return True
    return False


def _load_from(
    replica: Replica,
    folder: Path,
    fetch: Callable[[str], None],
    *,
    run_id: str,
    rounds: int,
    is_averaged: bool,
) -> bool:
    fetch(SUMMARY)
    summary = read_summary(folder)
    is_current = summary.get("run_id") == run_id and summary.get("rounds_completed", 0) >= rounds
    if not is_current or summary.get("failure") or "generation" not in summary:
        return False
    last = round_name(summary["rounds_completed"])
    saved = f"{last}/{WorkerCheckpoints.file}"
    with suppress(CheckpointError):  # with `checkpoint_every = 0` there may be none
        fetch(f"{last}/{STATE}")
    if label := read_label(folder / last):
        fetch(saved)
        stored = StoredTensors(folder / saved)
        check_model(label.get("model") or replica.model, replica.model, str(folder), stored)
        set_progress(replica, label)
        replica.kept = kept_from(stored, replica)
    if is_averaged := is_averaged or "best" in summary:
        fetch(FINAL)
    read_final(folder / (FINAL if is_averaged else saved), replica)
    return True
