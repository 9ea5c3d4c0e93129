"""The `Context` of a simulated worker or syncer."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from gossamer.comm.context import MethodState, Outgoing
from gossamer.comm.transfers import Observer
from gossamer.decoupled.storage.update_log import UpdateLog
from gossamer.notices import NoticeRecord
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.member_log import MemberLog
from gossamer.runtime.messaging.patience import Patience
from gossamer.sim.boundaries import Boundaries
from gossamer.sim.clock import to_ns
from gossamer.sim.merge_clock import MergeClock
from gossamer.sim.run_state import RunState
from gossamer.sim.trainer import SimTrainer


def new_context(
    run: RunState,
    boundaries: Boundaries,
    peer_id: int,
    *,
    members: Callable[[], MemberLog],
    boundary: Callable[[WorkerContext, MethodState], Awaitable[None]],
    report: Callable[[], None] = lambda: None,
) -> WorkerContext:
    """Return a context for the worker or syncer `peer_id`; other arguments: see `WorkerContext`."""
    replica = run.replicas[peer_id]
    is_worker = peer_id not in run.syncers
    ctx = WorkerContext(
        worker=peer_id,
        spec=run.spec,
        replica=replica,
        trainer=SimTrainer(run, boundaries, replica),
        endpoint=run.endpoints[peer_id],
        members=members,
        boundary=boundary,
        progress=run.stats[peer_id],
        ledger=run.ledger,
        report=report,
        notify=run.notify,
        recorded=boundaries.record if is_worker else _ignore,
        connected=run.connected,
        present_syncers=lambda: tuple(s for s in run.syncers if s not in run.syncer_absences),
        joining=run.listeners,
        norm_ratio_max=run.method.norm_ratio_max,
        cuts_averages=run.settings.cuts_averages,
        training=run.engine.training,
        data_weights=run.engine.data_weights,
    )
    ctx.rules = replace(
        ctx.rules,
        ranks=run.timing.ranks or 1,
        size_scale=run.size_scale,
        trains_on_cpu=bool(run.timing.trains_on_cpu),
        plain_bf16=bool(run.timing.plain_bf16),
    )
    if run.method.logs_updates(run.num_workers):
        ctx.fetching_workers = run.joiners
        # A learner's log is read only after a crash or a move, and a simulated disk takes memory.
        faults = run.settings.faults
        if not is_worker or faults.has_crashes or (run.owners and not faults.is_empty):
            ctx.update_log = _update_log(run, peer_id)
    ctx.assigned_owners = lambda: run.owners
    if peer_id in run.syncer_sites:
        ctx.peers_here = lambda: (run.syncer_sites[peer_id],)
    ctx.transfers.observer = _observer(run, peer_id)
    ctx.measured_rate = lambda sender: run.letters.link_rate(sender, peer_id)
    ctx.modelled_work = MergeClock(run, peer_id).spend
    return ctx


def _update_log(run: RunState, peer_id: int) -> UpdateLog:
    store = run.disks[peer_id].updates
    log = UpdateLog(store, store.memory)
    if peer_id in run.syncer_sites:
        log.neighbour = lambda: run.disks[run.syncer_sites[peer_id]].updates
    return log


def _observer(run: RunState, peer_id: int) -> Observer:
    def say(code: str, text: str) -> None:
        kind, fields = NoticeRecord(code, text, "info").event()
        run.emit(kind, {**fields, "time_s": run.loop.time()})

    def call_later(delay_s: float, callback: Callable[[], None]) -> asyncio.Handle:
        # Weakly, so that a transfer which can never end is still found to be a deadlock.
        return run.loop.call_weakly_at_ns(run.loop.time_ns() + to_ns(delay_s), callback)

    link_bytes = partial(run.network.link_bytes, peer_id)
    return Observer(run.spec.name_of(peer_id), say, link_bytes, call_later, run.size_scale)


def patience_of(
    run: RunState, peer_id: int, is_working: Callable[[], bool], warn: Callable[[str, str], None]
) -> Patience:
    """Return a new `Patience` for a worker, and route the worker's queries to it."""

    def send(message: Outgoing) -> None:
        now_ns = run.loop.time_ns()
        is_frozen = run.plan.hangs[peer_id].covered_until(now_ns) > now_ns
        if not is_frozen:
            # With no bytes, so that no transfer takes longer.
            run.messages.send(peer_id, message, 0)

    patience = Patience(
        peer_id, run.deadline_s, run.stats[peer_id], send=send, is_working=is_working, warn=warn
    )
    run.messages.boxes[peer_id].extender = patience
    return patience


def _ignore(round_index: int, name: str, value: float) -> None:
    """Ignore a metric of a syncer, which is in no round."""
