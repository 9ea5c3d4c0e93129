"""A user's program that joins too late to train still needs the run's final model.

A site that is waiting to join when the others finish fetches the model from the finishing worker
with the lowest index; with an update log, only what it has missed. A site that comes later, or that
lacks more than a slow link carries soon, reads a finished worker's files, next to its own folder or
in the bucket.

A process that gets no model so ends with the error of `too_late` or `left_alone`.
"""

import asyncio
import math
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.coordinator import client
from gossamer.cluster.job import Work
from gossamer.cluster.model.mirror import BucketMirror
from gossamer.cluster.model.results import model_files_of, read_final, read_summary
from gossamer.cluster.model.selection import read_label
from gossamer.cluster.outcome import report_outcome
from gossamer.cluster.process.member import Member, finished_workers
from gossamer.comm.context import MethodState
from gossamer.comm.state import kept_from, set_progress
from gossamer.comm.tasks import in_background
from gossamer.core.files.checkpoint_folders import STATE
from gossamer.core.files.run_files import FINAL, MODEL, SUMMARY, round_name, worker_name
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.core.units import format_bytes
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.messages import HasFinalModel, Remainder, read_all, send
from gossamer.decoupled.updates.recovery import GlobalWeights
from gossamer.errors import CheckpointError, PeerLost, RunFailed, TimedOut, TooLate
from gossamer.notices import notify
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.identity.description import check_model
from gossamer.runtime.measure.pooled import workers_named
from gossamer.runtime.membership.protocol import View
from gossamer.runtime.message_base import Role
from gossamer.runtime.transfer.fetch import (
    REPEAT_S,
    Fetcher,
    WantedPiece,
    fetch_pieces,
    serve,
    serve_global,
)
from gossamer.runtime.transfer.syncer_link import SyncerLink, remainder_of, with_remainder
from gossamer.runtime.transfer.syncer_start import pieces_of
from gossamer.training.layout import gather
from gossamer.training.replica import Replica

_SMALL_SHARE = 1 / 4  # of the model's bytes: five dense merges
_WAIT_S = 30.0  # of the finished sites, for one that lacks more


class LateArrival:
    """Obtains the run's final model for a worker that has joined too late to train.

    The model comes from a finishing worker over the network, or else from that worker's files.
    """

    _handed: tuple[Remainder, Tensor] | None = None  # the model received while waiting

    async def receive_during(
        self,
        entering: Awaitable[MethodState | None],
        member: Member,
        context: Callable[[], WorkerContext | None],
        syncers: SyncerLink,
    ) -> MethodState | None:
        """Await `entering` (joining the run), and meanwhile accept a final model from a peer.

        Returns the result of `entering`. A received model is kept for `load`, unless this worker
        has rounds left to train.
        """
        receiving = asyncio.create_task(_receive(member, context, syncers))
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
        """Load the other workers' final model into `replica`; return whether one was available."""
        if self._handed is not None:
            offer, weights = self._handed
            schedule = replica.schedule
            with_remainder(offer.payload, replica, MethodState())
            replica.parameters.copy_(weights)
            replica.schedule = schedule
            self._handed = None
            return True
        workers = [peer.worker for peer in finished_workers(member.view())]
        rounds = 0 if member.view().early_end else member.last_round
        return home is not None and load_saved(
            replica, home, member.run_id, rounds, workers, is_averaged=is_averaged
        )


def end_late(member: Member) -> dict[str, Any]:
    """Tell the user that this site has only loaded the final model, and return its summary."""
    text = "the run has ended before this site could take part; its program has the final model"
    notify("too_late", text, severity="info")
    report_outcome("late", text)
    rounds = member.last_round
    member.progress.rounds_completed = rounds
    return {
        "worker": member.worker,
        "run_id": member.run_id,
        "rounds_completed": rounds,
        "came_late": True,
        "train_loss": math.nan,  # programs print it
        **member.progress.totals(),
    }


def waiting_in(view: View) -> set[int]:
    """Return the workers that have registered with the run, but have no training state yet."""
    return {
        p.worker for p in view.peers if p.role == "worker" and p.phase in ("waiting", "joining")
    }


async def hand_out(member: Member, ctx: WorkerContext, state: MethodState) -> None:
    """Serve the final model to the sites that are still waiting to join the run.

    Only the running or finished worker with the lowest index does so. Returns when those sites have
    the model or have given up, or when the transfers have stalled for one failure timeout.
    """
    view = member.view()
    transport = member.transport
    replica = ctx.replica
    ending = [*view.running_workers(), *(peer.worker for peer in finished_workers(view))]
    if min(ending, default=None) != member.worker:
        return
    lacking = waiting_in(view)
    if not lacking:
        return
    content = await member.in_thread("copying buffers", remainder_of, replica, MethodState())
    method = member.job.method
    outside = ctx.outside_method()
    until_s = math.inf
    if isinstance(state, LearnerState) and method.logs_updates(ctx.num_workers):
        weights = GlobalWeights(outside, replica.parameters, state.versions)
        serving = serve_global(outside, weights, method.lent_fragments(replica.layout))
        # An EMA goes whole with the offer, and a site cannot give up before it has that.
        if sum(t.nbytes for t in replica.kept.values()) > _SMALL_SHARE * replica.parameters.nbytes:
            until_s = time.monotonic() + _WAIT_S
    else:
        pieces = pieces_of(method, replica.layout)
        serving = serve(outside, [partial(gather, replica.parameters, each) for each in pieces])
    offer = Remainder(step=time.monotonic_ns(), payload=content)
    text = f"offering the final model to {workers_named(sorted(lacking))}, which came too late"
    notify("waits_for_late_site", text, severity="info")
    for worker in sorted(lacking):
        send(transport, worker, offer)
    seen = 0
    sent = 0
    moved_s = time.monotonic()
    with in_background(serving):
        while lacking and time.monotonic() < min(until_s, moved_s + ctx.deadline):
            member.progress.count()  # waiting for others must not look like a hang
            seen = await transport.mail(seen, REPEAT_S)
            lacking -= {receipt.sender for receipt in read_all(transport, HasFinalModel)}
            lacking &= waiting_in(member.view())
            if transport.counters.bytes_sent > sent:
                sent = transport.counters.bytes_sent
                moved_s = time.monotonic()


async def _receive(
    member: Member, context: Callable[[], WorkerContext | None], syncers: SyncerLink
) -> tuple[Remainder, Tensor]:
    """Wait until a finishing worker offers the final model (`hand_out`), and fetch its weights.

    Returns the offer, which holds the rest of the state (buffers, counters), and the weights.
    """
    transport = member.transport
    seen = 0
    while True:
        seen = await transport.mail(seen)
        for offer in read_all(transport, Remainder):
            ctx = context()
            assert ctx is not None
            fetcher = Fetcher(ctx, lambda: member.view().running_workers(), ctx.deadline)
            has_log = member.job.method.logs_updates(ctx.num_workers)
            fetch = _fetch_missed if has_log else _fetch_all
            with suppress(PeerLost, TimedOut):  # the worker's files are tried next
                weights = await fetch(ctx, fetcher, syncers, offer)
                send(transport, offer.sender, HasFinalModel(step=offer.step))
                if weights is not None:
                    return offer, weights


async def _fetch_all(
    ctx: WorkerContext, fetcher: Fetcher, syncers: SyncerLink, offer: Remainder
) -> Tensor | None:
    vector = await ctx.compute(ctx.replica.parameters.clone)
    pieces = pieces_of(syncers.method, ctx.replica.layout)
    wanted = [WantedPiece(index, vector, slices) for index, slices in enumerate(pieces)]
    await fetch_pieces(
        ctx, partial(fetcher.fetch, offer.sender), wanted, "fetching the final model"
    )
    return vector


async def _fetch_missed(
    ctx: WorkerContext, fetcher: Fetcher, syncers: SyncerLink, offer: Remainder
) -> Tensor | None:
    """Return the final weights, from those that this site holds; None if it lacks too much."""
    own = await syncers.own_weights(ctx)
    weights = await ctx.compute(own.copy)  # the replica may get a state to train after all
    fragments = syncers.method.lent_fragments(ctx.replica.layout)
    peers = [offer.sender] * len(fragments)
    num_bytes = await fetcher.missed_bytes(weights, fragments, peers)
    is_small = num_bytes <= _SMALL_SHARE * weights.vector.nbytes
    try:
        async with asyncio.timeout(None if is_small else _WAIT_S):
            await fetcher.catch_up(weights, fragments, peers)
    except TimeoutError:
        text = f"this site lacks {format_bytes(num_bytes)} of the final model"
        notify("model_not_fetched", f"{text}, for which the finished sites do not wait")
        return None
    return weights.vector


def load_saved(
    replica: Replica,
    home: Home,
    run_id: str,
    rounds: int,
    workers: Iterable[int],
    *,
    is_averaged: bool,
) -> bool:
    """Load the final model into `replica` from the files of one of these finished `workers`.

    Returns whether any of them had it.

    Args:
        rounds: the fewest rounds that the result must have; the files may be from before the run
            was extended.
        is_averaged: the final model is a separate file, and not the worker's last checkpoint.
    """
    load = partial(_load_from, replica, run_id=run_id, rounds=rounds, is_averaged=is_averaged)
    for worker in workers:
        worker_home = home.below(worker_name(worker), run_id=run_id)
        try:
            if worker_home.url is None:
                is_loaded = load(worker_home.folder, lambda _: None)
            else:
                worker_home.folder.parent.mkdir(parents=True, exist_ok=True)
                with tempfile.TemporaryDirectory(
                    prefix=".late-", dir=worker_home.folder.parent
                ) as name:
                    is_loaded = load(Path(name), BucketMirror(Path(name), worker_home.url).get)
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
    has_succeeded = not summary.get("failure") and "generation" in summary
    if not (is_current and has_succeeded):
        return False
    last = round_name(summary["rounds_completed"])
    saved = f"{last}/{WorkerCheckpoints.file}"
    with suppress(CheckpointError):  # with `checkpoint_every = 0` there may be none, or not yet
        fetch(f"{last}/{STATE}")
    label = read_label(folder / last)
    if label:
        fetch(saved)
        stored = StoredTensors(folder / saved)
        check_model(label.get("model") or replica.model, replica.model, str(folder), stored)
        set_progress(replica, label)
        replica.kept = kept_from(stored, replica)
    source = saved
    if is_averaged or "best" in summary or not label:
        fetch(FINAL)
        for path in model_files_of(folder / FINAL):
            fetch(path.relative_to(folder).as_posix())
        source = FINAL
    read_final(folder / source, replica)
    return True


def too_late(view: View, job: Work, role: Role, root: Path | None) -> TooLate:
    """Return the error for a process that joins after the run's end, with the model's path."""
    workers = finished_workers(view)
    paths = (f"{worker_name(p.worker)}/{job.result} (at {p.address})" for p in workers[:8])
    at_sites = " or ".join(paths) or f"worker-NNN/{job.result}"
    where = (
        f"the finished sites' folders, as {at_sites}. `gossamer launch` also writes it to {MODEL}/ "
        f"in the run's folder, and so does the coordinator's `gossamer start` if it is delivered"
    )
    if root is not None and (root / job.result).exists():
        rounds = read_summary(root).get("rounds_completed")  # it may be of an earlier end
        where = str(root / job.result) if rounds == job.training.rounds else where
    return TooLate(
        f"the run has ended, and this {role} came too late to take part: it holds no "
        f"result. The trained model is in {where}"
    )


def left_alone(job: Work, role: Role) -> RunFailed:
    """Return the error for an evicted process that cannot rejoin, as all its peers have exited.

    The peers may have finished the run, which a coordinator that has lost its database cannot know.
    """
    return RunFailed(
        f"the others evicted this {role}, and have all ended since; nobody has come for "
        f"{client.AWAY_PATIENCE_S:g} s. If they have finished, the trained model is in their "
        f"worker-NNN/{job.result}, and there is nothing left to do here; otherwise "
        f"start them again, and then this {role}"
    )
