"""Reports and measurements at the round boundaries of all workers.

Workers pass the boundary before round r at different instants. The boundary is complete when all
workers of round r - 1 and round r have passed it or are gone. Nothing waits for that: what a worker
overwrites earlier is copied first, so measuring never changes a run.

Checkpoints begin at boundaries too; `sim.checkpoint` has them.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.mixing.data_weights import shares_among
from gossamer.comm.state import state_scalars, state_tensors, with_tensors
from gossamer.decoupled.anchored_average import Vectors, final_model
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.consensus import l2_consensus
from gossamer.runtime.measure.replicas import average, measure_replicas
from gossamer.runtime.membership.protocol import BestRound
from gossamer.sim.best_model import read_best, write_best
from gossamer.sim.checkpoint import Content, Saved, Snapshots
from gossamer.sim.ending import Ending
from gossamer.sim.run_state import RunState
from gossamer.training.replica import Replica

_Record = tuple[int, str, float]  # the arguments of `Boundaries.record`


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
        saved: the checkpoint of a run that is resumed.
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
        # Passed on the way back to a checkpoint: worker, boundary, the round's loss, time; and the
        # records that came with it. At the checkpoint's own instant, it may lack both.
        self._replayed: list[tuple[int, int, float | None, int, list[_Record]]] = []
        self._replayed_records: list[tuple[int, _Record]] = []  # since the last passing, with times
        self._snapshots = Snapshots(run, can_be_saved, self._content, self._restore, saved)
        self.abandon_checkpoints = self._snapshots.abandon

    def pass_boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        """Record that a worker is at the boundary before round `state.rounds_completed`."""
        run, index = self._run, state.rounds_completed
        self._note_anchor(ctx.worker, state)
        is_to_save = self._ending.reach(index)
        passing = ctx.worker, index, ctx.round_loss, run.loop.time_ns()
        if self._snapshots.is_resuming:
            records = [record for at_ns, record in self._replayed_records if at_ns == passing[-1]]
            self._replayed.append((*passing, records))
            self._replayed_records.clear()
        is_complete = not self._snapshots.is_resuming and self._note_passing(*passing)
        written = self._snapshots.pass_boundary(ctx.worker, state, begins=is_to_save)
        if is_complete or written is not None:
            self._ending.complete(
                index if written is None else written, written=written is not None
            )

    def resume(self, peer_id: int, state: MethodState | None = None) -> None:
        """Record that a syncer, or a worker with this `state`, has reached its saved instant."""
        if state is not None:
            self._note_anchor(peer_id, state)
        self._snapshots.resume(peer_id)

    def _note_anchor(self, worker: int, state: MethodState) -> None:
        """After the last round, keep what the final model's measurement needs of a worker."""
        run = self._run
        if state.rounds_completed >= run.num_rounds:
            run.anchored[worker] = run.method.anchored(state, run.engine.layout, run.num_workers)

    def _note_passing(self, worker: int, index: int, loss: float | None, time_ns: int) -> bool:
        """Record that a worker has passed a boundary; return whether that completes it."""
        run = self._run
        if worker not in self._expected(index):
            return False  # it was evicted or drained, and has not learnt that in time
        if loss is not None:
            run.membership.attendance.note(worker, index)  # as reports lag
            self._losses.setdefault(index - 1, []).append(loss)
        if index not in self._open:
            measured = run.engine.real and run.measure.due(index, run.num_rounds)
            self._open[index] = Boundary(index, measured)
        self._open[index].passed_ns[worker] = time_ns
        return self._complete_if_all_passed(self._open[index])

    async def keep(self, ctx: WorkerContext, state: MethodState) -> None:
        """Keep a syncer's state after a merge; its tensors next change at its next merge."""
        scalars = state_scalars(state)  # it may count what it sends from now on
        kept = with_tensors(type(state), state_tensors(state), scalars)
        self._run.syncer_states[ctx.worker] = kept
        written = self._snapshots.save(ctx.worker, state)
        if written is not None:
            self._ending.complete(written, written=True)

    def members_changed(self) -> None:
        """Complete the boundaries that only waited for workers that no longer take part."""
        for boundary in list(self._open.values()):
            if self._complete_if_all_passed(boundary):
                self._ending.complete(boundary.round_index, written=False)

    def _complete_if_all_passed(self, boundary: Boundary) -> bool:
        run, index = self._run, boundary.round_index
        missing = self._expected(index) - boundary.passed_ns.keys()
        if run.syncers:  # a joiner from the syncers may begin later than the coordinator planned
            missing = {w for w in missing if run.stats[w].rounds_completed <= index}
        if missing:
            return False
        if not boundary.passed_ns or self._open.pop(boundary.round_index, None) is None:
            return False
        if self._was_reported(boundary):
            return True
        self._report(boundary)
        inner = self._inner.pop(boundary.round_index - 1, {})
        if boundary.measured:
            self._measure(boundary, inner)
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

    def _was_reported(self, boundary: Boundary) -> bool:
        """Return whether the run has restarted from this boundary, which was reported before."""
        has_trained = boundary.round_index - 1 in self._losses
        return not has_trained and any(
            event["kind"] == "round" and event["round"] == boundary.round_index
            for event in self._run.history
        )

    def _report(self, boundary: Boundary) -> None:
        index = boundary.round_index
        if index == 0:
            return
        losses = self._losses.pop(index - 1, [])
        records = self._records.pop(index - 1, {})
        fields: dict[str, Any] = {
            "round": index,
            "time_s": max(boundary.passed_ns.values()) / 1e9,
            "train_loss": sum(losses) / len(losses) if losses and losses[0] == losses[0] else None,
            "workers": len(boundary.passed_ns),
            "utilization": self._run.utilization(),
            "goodput": self._run.goodput(self._run.loop.time()),
            "samples_total": sum(stats.samples for stats in self._run.stats),
            "bytes_sent_total": self._run.ledger.total(),
        }
        fields |= {name: sum(values) / len(values) for name, values in sorted(records.items())}
        self._run.emit("round", fields)
        self._run.warn_of_bottlenecks()

    def _measure(self, boundary: Boundary, inner: dict[int, Tensor]) -> None:
        workers, model = tuple(sorted(boundary.passed_ns)), None
        vectors = [self._vectors(boundary, worker) for worker in workers]
        weights = shares_among(self._run.engine.data_weights, workers)
        if boundary.round_index >= self._run.num_rounds:
            anchored = [self._run.anchored.get(worker) for worker in workers]
            model = final_model(vectors, anchored, weights, self._run.num_rounds)
        fields: dict[str, Any] = {
            "round": boundary.round_index,
            "time_s": max(boundary.passed_ns.values()) / 1e9,
            **measure_replicas(self._run.engine, vectors, self._run.measure, weights, model),
        }
        if len(inner) > 1:
            fields["consensus_l2_inner"] = l2_consensus([inner[w] for w in sorted(inner)])
        self._run.emit("measure", fields)
        path, loss, engine = self._run.best_file, fields["eval_loss"], self._run.engine
        if path is not None and math.isfinite(loss) and not fields.get("missing"):
            best = read_best(path)[0]
            if best is None or loss <= best.loss:
                best = BestRound(round=boundary.round_index, loss=loss, workers=workers)
                write_best(
                    path, best, engine, engine.renewed(*(model or average(vectors, weights)))
                )

    def _vectors(self, boundary: Boundary, worker: int) -> Vectors:
        replica = self._run.replicas[worker]
        live = (replica.parameters, replica.buffers, replica.counters)
        return boundary.copies.get(worker, live)

    def before_write(self, worker: int) -> None:
        """Copy a replica that is about to change, where an open boundary is to be measured."""
        for boundary in self._open.values():
            if boundary.measured and worker in boundary.passed_ns and worker not in boundary.copies:
                replica = self._run.replicas[worker]
                boundary.copies[worker] = (
                    replica.parameters.clone(),
                    replica.buffers.clone(),
                    replica.counters.clone(),
                )

    def after_train(self, replica: Replica) -> None:
        """Keep the parameters at the end of the inner steps, where workers differ most."""
        is_measured = self._run.measure.inner_consensus and not self._snapshots.is_resuming
        if is_measured and self._run.engine.real:
            round_index = self._run.stats[replica.worker].round_started
            round_ = self._inner.setdefault(round_index, {})
            round_[replica.worker] = replica.parameters.clone()

    def record(self, round_index: int, name: str, value: float) -> None:
        """Keep a worker's metric of a round for the report."""
        if self._snapshots.is_resuming:
            self._replayed_records.append((self._run.loop.time_ns(), (round_index, name, value)))
        else:
            self._records.setdefault(round_index, {}).setdefault(name, []).append(value)

    # ----------------------------------------------------------------------------- checkpoints

    def _content(self) -> Content:
        """Return the open boundaries, for a checkpoint."""
        tensors = {
            f"{boundary.round_index}.{worker}.{index}": vector
            for boundary in self._open.values()
            if boundary.measured
            for worker in boundary.passed_ns
            for index, vector in enumerate(self._vectors(boundary, worker))
        }
        for round_index, round_ in self._inner.items():
            tensors |= {f"inner.{round_index}.{worker}": v for worker, v in round_.items()}
        boundaries = [
            [c.round_index, c.measured, list(c.passed_ns.items())] for c in self._open.values()
        ]
        losses, records = list(self._losses.items()), list(self._records.items())
        return {"cuts": boundaries, "losses": losses, "records": records}, tensors

    def _restore(self, content: Content) -> None:
        """Restore the open boundaries that `_content` returned."""
        plain, tensors = content
        self._losses = dict(plain["losses"])
        self._records = dict(plain["records"])
        for round_index, measured, passed in plain["cuts"]:
            boundary = self._open[round_index] = Boundary(round_index, measured, dict(passed))
            for worker in boundary.passed_ns if measured else ():
                first, second, third = (
                    tensors[f"{round_index}.{worker}.{index}"].to(live.device)
                    for index, live in enumerate(self._vectors(boundary, worker))
                )
                boundary.copies[worker] = (first, second, third)
        for name in [name for name in tensors if name.startswith("inner.")]:
            _, number, worker_index = name.split(".")
            self._inner.setdefault(int(number), {})[int(worker_index)] = tensors[name].to(
                self._run.replicas[int(worker_index)].parameters.device
            )
        # In an extended run, a learner that was waiting for its last merge has gone on instead.
        rounds = [event["round"] for event in self._run.history if event["kind"] == "round"]
        for worker, index, loss, time_ns, records in self._replayed:
            is_known = index in self._open and worker in self._open[index].passed_ns
            if index > max(rounds, default=0) and not is_known:
                for record in records:
                    self.record(*record)
                self._note_passing(worker, index, loss, time_ns)
