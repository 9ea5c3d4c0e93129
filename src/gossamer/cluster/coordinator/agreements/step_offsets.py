"""The workers' step offsets (`changes.step_offset`), which programs need before they join.

A program makes its schedule for `run.num_steps` before it has a state. So the coordinator predicts
the offsets when H changes, and then keeps those that the workers report.
"""

from typing import Any

from gossamer.cluster.changes import step_offset
from gossamer.cluster.settings import CoordinatorSettings


class StepOffsets:
    """One offset for all workers; with syncers one for each, as they stop in different rounds.

    Args:
        saved: the store's document.
    """

    def __init__(self, settings: CoordinatorSettings, saved: dict[str, Any] | None) -> None:
        self._in_step = not settings.syncers
        saved = None if settings.begin_again else saved
        stored = saved["step_offsets"] if saved else {}
        self._known: dict[str, int] = stored.get("known", {})
        self._left_at: dict[str, int] = stored.get("left_at", {})  # rounds; the last report lags
        self._earlier: list[list[int]] = stored.get("earlier", [])  # last round, H and offset
        self._rollback: int = stored.get("rollback", 0)  # generation of the last one applied
        if saved is not None:
            self._predict(saved, settings.configuration)
        for worker, offset in settings.step_offsets.items():
            self._set(worker, offset)

    def _predict(self, saved: dict[str, Any], new: dict[str, Any]) -> None:
        """Set the offsets for the round at which the stored run is going to continue."""
        membership, old = saved["membership"], saved["identity"]["configuration"]
        pending = [b for b in membership.get("rollbacks", ()) if b["generation"] > self._rollback]
        method = old.get("method")
        if not isinstance(method, dict) or "inner_steps" not in method:
            return
        inner_steps = method["inner_steps"]
        done = {str(r["worker"]): r["rounds_completed"] for r in membership["seats"]}
        done |= self._left_at
        if pending:
            self._rollback, to_round = pending[-1]["generation"], pending[-1]["to_round"]
            done = dict.fromkeys(done, to_round)
            while self._earlier and self._earlier[-1][0] >= to_round:
                _, inner_steps, offset = self._earlier.pop()
                self._known = {"0": offset}
        self._left_at = done  # a change of settings replaces the membership
        if inner_steps == new["method"]["inner_steps"]:
            return
        self._earlier.append([max(done.values()), inner_steps, self.of(0)])
        workers = [r["worker"] for r in membership["seats"] if r["role"] == "worker"]
        for worker, offset in [(worker, self.of(worker)) for worker in workers]:
            rounds = max(done.values()) if self._in_step else done[str(worker)]
            self._set(worker, step_offset(new, rounds, offset + rounds * inner_steps))

    def dump(self) -> dict[str, Any]:
        """Return what the store keeps, as JSON."""
        return {
            "known": self._known,
            "left_at": self._left_at,
            "earlier": self._earlier,
            "rollback": self._rollback,
        }

    def note_leave(self, worker: int, rounds: int) -> None:
        """Keep the rounds after which a worker has left."""
        self._left_at[str(worker)] = rounds

    def note_report(self, worker: int, offset: int | None) -> None:
        """Keep the offset of a worker that takes part, if it has a state."""
        if offset is not None:
            self._set(worker, offset)
            self._left_at.pop(str(worker), None)

    def of(self, worker: int) -> int:
        """Return a worker's offset; for a newcomer that of another."""
        return self._known.get(str(worker), max(self._known.values(), default=0))

    def _set(self, worker: int, offset: int) -> None:
        self._known["0" if self._in_step else str(worker)] = offset
