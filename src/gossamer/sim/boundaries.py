"""Reports and measurements at the round boundaries of all workers.

Workers pass the boundary before round r at different instants. Cut r is that set of passings; it is
complete when all who did the round before, or do round r, have passed it or are gone. Nothing waits
for it: what a worker overwrites before the cut is complete is copied first, so looking never
changes a run.

Checkpoints begin at boundaries too; `sim.snapshots` has them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.state import state_scalars, state_tensors, with_tensors
from gossamer.measure.consensus import l2_consensus
from gossamer.measure.replicas import measure_replicas
from gossamer.runtime.context import WorkerContext
from gossamer.sim.checkpoint import Content, Saved
from gossamer.sim.ending import Ending
from gossamer.sim.run_state import RunState
from gossamer.sim.snapshots import Snapshots
from gossamer.training.replica import Replica

Vectors = tuple[Tensor, Tensor, Tensor]  # parameters, buffers, counters


@dataclass(eq=False)
class Boundary:
    """One boundary that some workers have passed and others have not."""

    round_index: int
    measured: bool
    passed_ns: dict[int, int] = field(default_factory=dict)
    copies: dict[int, Vectors] = field(default_factory=dict)


class Boundaries:
    """All boundaries of a run that some workers have still to pass.

    Args:
        can_be_saved: whether no worker is joining or leaving, so that a checkpoint may begin.
        saved: of a run that is resumed.
    """

    def __init__(
        self,
        run: RunState,
        ending: Ending,
        can_be_saved: Callable[[], bool],
        saved: Saved | None = None,
    ) -> None:
        self._run = run
        self._ending = ending
        self._open: dict[int, Boundary] = {}
        self._losses: dict[int, list[float]] = {}  # by round
        self._records: dict[int, dict[str, list[float]]] = {}
        self._inner: dict[int, dict[int, Tensor]] = {}  # by round, worker: end of the inner phase
        self._snapshots = Snapshots(run, can_be_saved, self._content, self._restore, saved)
        self.resume, self.disturb = self._snapshots.resume, self._snapshots.abandon

    def pass_boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        """Take note of a worker at the boundary before round `state.rounds_completed`."""
        index = state.rounds_completed
        is_to_save = self._ending.reach(index)
        is_complete = not self._snapshots.is_going_on and self._note_passing(ctx, index)
        written = self._snapshots.pass_boundary(ctx.worker, state, begins=is_to_save)
        if is_complete or written is not None:
            self._ending.complete(
                index if written is None else written, written=written is not None
            )

    def _note_passing(self, ctx: WorkerContext, index: int) -> bool:
        """Return whether the cut is complete by this."""
        run = self._run
        if ctx.worker not in self._expected(index):
            return False  # it was given up or told to leave, and has not heard of it in time
        if ctx.round_loss is not None:
            self._losses.setdefault(index - 1, []).append(ctx.round_loss)
        if index not in self._open:
            measured = run.engine.real and run.measure.due(index, run.num_rounds)
            self._open[index] = Boundary(index, measured)
        self._open[index].passed_ns[ctx.worker] = run.loop.time_ns()
        return self._complete_if_all_passed(self._open[index])

    async def keep(self, ctx: WorkerContext, state: MethodState) -> None:
        """A syncer has merged; it changes its tensors only between this and the last `await`."""
        scalars = state_scalars(state)  # it may count what it sends from now on
        kept = with_tensors(type(state), state_tensors(state), scalars)
        self._run.syncer_states[ctx.worker] = kept
        written = self._snapshots.save(ctx.worker, state)
        if written is not None:
            self._ending.complete(written, written=True)

    def members_changed(self) -> None:
        """Complete the boundaries that only waited for workers that no longer take part."""
        for cut in list(self._open.values()):
            if self._complete_if_all_passed(cut):
                self._ending.complete(cut.round_index, written=False)

    def _complete_if_all_passed(self, cut: Boundary) -> bool:
        if self._expected(cut.round_index) - cut.passed_ns.keys():
            return False
        if not cut.passed_ns or self._open.pop(cut.round_index, None) is None:
            return False
        if self._was_reported(cut):
            return True
        self._report(cut)
        inner = self._inner.pop(cut.round_index - 1, {})
        if cut.measured:
            self._measure(cut, inner)
        return True

    def _expected(self, index: int) -> set[int]:
        """Return the workers that do the round before a boundary, or the one after it."""
        members = self._run.membership.log
        return {
            worker
            for round_index in (max(0, index - 1), index)
            for worker in members.of_round(round_index).workers
            if members.takes_part(worker, round_index)
        }

    def _was_reported(self, cut: Boundary) -> bool:
        """Return whether all have gone back to this boundary, and done nothing before it."""
        has_trained = cut.round_index - 1 in self._losses
        return not has_trained and any(
            event["kind"] == "round" and event["round"] == cut.round_index
            for event in self._run.history
        )

    def _report(self, cut: Boundary) -> None:
        index = cut.round_index
        if index == 0:
            return
        losses = self._losses.pop(index - 1, [])
        records = self._records.pop(index - 1, {})
        fields: dict[str, Any] = {
            "round": index,
            "time_s": max(cut.passed_ns.values()) / 1e9,
            "train_loss": sum(losses) / len(losses) if losses and losses[0] == losses[0] else None,
            "workers": len(cut.passed_ns),
            "utilization": self._run.utilization(),
            "samples_total": sum(stats.samples for stats in self._run.stats),
            "bytes_sent_total": self._run.ledger.total(),
        }
        fields |= {name: sum(values) / len(values) for name, values in sorted(records.items())}
        self._run.emit("round", fields)

    def _measure(self, cut: Boundary, inner: dict[int, Tensor]) -> None:
        vectors = [self._vectors(cut, worker) for worker in sorted(cut.passed_ns)]
        fields: dict[str, Any] = {
            "round": cut.round_index,
            "time_s": max(cut.passed_ns.values()) / 1e9,
            **measure_replicas(self._run.engine, vectors, self._run.measure),
        }
        if len(inner) > 1:
            fields["consensus_l2_inner"] = l2_consensus([inner[w] for w in sorted(inner)])
        self._run.emit("measure", fields)

    def _vectors(self, cut: Boundary, worker: int) -> Vectors:
        replica = self._run.replicas[worker]
        live = (replica.parameters, replica.buffers, replica.counters)
        return cut.copies.get(worker, live)

    def before_write(self, worker: int) -> None:
        """Copy a replica that is about to change, where an open boundary is to be measured."""
        for cut in self._open.values():
            if cut.measured and worker in cut.passed_ns and worker not in cut.copies:
                replica = self._run.replicas[worker]
                cut.copies[worker] = (
                    replica.parameters.clone(),
                    replica.buffers.clone(),
                    replica.counters.clone(),
                )

    def after_train(self, replica: Replica) -> None:
        """Keep the parameters at the end of the inner steps, where workers differ most."""
        looks = self._run.measure.inner_consensus and not self._snapshots.is_going_on
        if looks and self._run.engine.real:
            round_index = self._run.stats[replica.worker].round_started
            round_ = self._inner.setdefault(round_index, {})
            round_[replica.worker] = replica.parameters.clone()

    def record(self, round_index: int, name: str, value: float) -> None:
        """Keep a worker's metric of a round for the report."""
        if not self._snapshots.is_going_on:
            self._records.setdefault(round_index, {}).setdefault(name, []).append(value)

    # ----------------------------------------------------------------------------- checkpoints

    def _content(self) -> Content:
        """Return the open boundaries, for a checkpoint."""
        tensors = {
            f"{cut.round_index}.{worker}.{index}": vector
            for cut in self._open.values()
            if cut.measured
            for worker in cut.passed_ns
            for index, vector in enumerate(self._vectors(cut, worker))
        }
        for round_index, round_ in self._inner.items():
            tensors |= {f"inner.{round_index}.{worker}": v for worker, v in round_.items()}
        boundaries = [
            [c.round_index, c.measured, list(c.passed_ns.items())] for c in self._open.values()
        ]
        losses, records = list(self._losses.items()), list(self._records.items())
        return {"cuts": boundaries, "losses": losses, "records": records}, tensors

    def _restore(self, content: Content) -> None:
        """Take over the open boundaries that `_content` returned."""
        plain, tensors = content
        self._losses = dict(plain["losses"])
        self._records = dict(plain["records"])
        for round_index, measured, passed in plain["cuts"]:
            cut = self._open[round_index] = Boundary(round_index, measured, dict(passed))
            for worker in cut.passed_ns if measured else ():
                first, second, third = (
                    tensors[f"{round_index}.{worker}.{index}"].to(live.device)
                    for index, live in enumerate(self._vectors(cut, worker))
                )
                cut.copies[worker] = (first, second, third)
        for name in [name for name in tensors if name.startswith("inner.")]:
            _, index, peer_id = name.split(".")
            self._inner.setdefault(int(index), {})[int(peer_id)] = tensors[name].to(
                self._run.replicas[int(peer_id)].parameters.device
            )
