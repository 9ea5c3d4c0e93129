"""The hand-over of a site's final model to the code after its program's loop."""

from typing import Any

from gossamer.cluster.process.worker import WorkerProcess
from gossamer.program import finished_runs
from gossamer.program.after_loop import AfterLoop, is_sharded, stop_watching
from gossamer.program.engine.engine import UserEngine
from gossamer.program.revision import Destination
from gossamer.program.state.held_weights import Fingerprint


class FinalWatch:
    """Has a site's final model watched by an `AfterLoop`."""

    def __init__(self, engine: UserEngine, address: str, worker: int) -> None:
        self._engine = engine
        self._address = address
        self._worker = worker
        self.has_begun = False
        stop_watching(engine.values.runnable)  # for an earlier run

    def begin(
        self, summary: dict[str, Any], process: WorkerProcess | None, asked_length: float
    ) -> AfterLoop | None:
        """Watch the final model, on all ranks; None if this rank has no part in a saved one."""
        self.has_begun = True
        engine = self._engine
        site = engine.site
        model = engine.values.runnable
        trained = set(engine.values.layout.names)
        finished = finished_runs.FinishedRun(
            run_id=summary["run_id"],
            address=self._address,
            worker=self._worker,
            length=asked_length,
            weights=Fingerprint(model, trained),
        )
        finished_runs.remember(finished)
        if is_sharded(model):
            found = site.broadcast(lambda: {"destination": self._destination(process)})[
                "destination"
            ]
        else:
            found = self._destination(process)
        if found is None:
            return None
        delivery = None if process is None else process.results.take_late_delivery()
        return AfterLoop(
            model,
            trained,
            Destination(*found),
            rank=site.rank,
            num_ranks=site.size,
            on_end=None if delivery is None else delivery.end,
        )

    def _destination(self, process: WorkerProcess | None) -> Destination | None:
        """Return, on rank 0, where this worker has saved the final model; None if it has not."""
        if process is None or process.summary is None or process.result_home is None:
            return None
        refusal = ""
        if process.first_site != process.worker:
            refusal = f"the run's model is that of its first site, worker {process.first_site}"
        elif not self._engine.steps_here:
            refusal = "this process has not trained, so the run's model stays as it was"
        return Destination.of(process.result_home, process.summary, refusal)
