"""A worker's measurements at a boundary: its held-out loss, and a sketch of its replica."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from typing import Any, Protocol, TypeVar, runtime_checkable

from torch import Tensor

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.job import StepEngine
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.events import HeldOut
from gossamer.measure.pooled import Sums
from gossamer.measure.sketches import POSITIONS, sketch_parameters, sketch_predictions
from gossamer.metrics import NAMES_MAX, is_name
from gossamer.notices import notify
from gossamer.training.engine import Engine
from gossamer.training.replica import EARLY_STEPS, Replica
from gossamer.utils.tensors import is_finite

R = TypeVar("R")

EVALUATION_S = 3600.0  # for which the others wait; a user's function extends it by `Run.busy`
DELIVERY_S = 1.0  # for which training waits while the coordinator takes an evaluation
_LAST_POOLED_S = 10.0  # for which a site that has finished waits for the others' evaluations


@runtime_checkable
class EvaluatingEngine(Protocol):
    """A training whose model is evaluated by the user's own functions."""

    def held_out(self) -> Sums | None:
        """Return the held-out sums and their counts; None without a function."""

    def probe(self, positions_max: int) -> Tensor | None:
        """Return log-probabilities on the probe batch; None without a function."""


def report_held_out(
    emit: Callable[[str, dict[str, Any]], None],
    round_index: int,
    sums: Sums,
    *,
    is_own: bool,
    data_weights: Sequence[float] | None = None,
) -> bool:
    """Emit an evaluation unless its loss is not finite; `is_own`: other sites' models differ."""
    finite = {}
    for name, pair in sums.items():
        if math.isfinite(pair[0]):
            finite[name] = list(pair)
            continue
        notify("held_out_not_finite", f"the held-out {name} of round {round_index} is {pair[0]}")
        if name == "loss":
            return False
    loss_sum, count = finite.pop("loss", (0.0, 0.0))
    fields = HeldOut(round=round_index, loss_sum=loss_sum, count=count, replica=is_own)
    if finite:
        fields["metrics"] = finite
    if data_weights is not None:
        fields["data_weights"] = list(data_weights)
    emit("held_out", dict(fields))
    return True


class Evaluator:
    """Measures one replica in the training thread, while the other workers wait."""

    def __init__(
        self,
        engine: StepEngine,
        replica: Replica,
        *,
        thread: Executor,
        progress: ProcessProgress,
        client: Client,
        emit: Callable[[str, dict[str, Any]], None],
        data_weights: Sequence[float] | None = None,
    ) -> None:
        self.data_weights = data_weights
        self._awaited: tuple[int, bool] | None = None
        self._engine = engine
        self._replica = replica
        self._thread = thread
        self._progress = progress
        self._client = client
        self._emit = emit
        self._sending: set[asyncio.Task[None]] = set()
        self._evaluated: tuple[int, bool, bool] | None = None
        self._sketched: int | None = None
        self._has_sent_losses = False

    async def evaluate(
        self, round_index: int, *, is_own: bool, shared: Tensor | None = None
    ) -> None:
        """Emit the held-out loss of `shared` or else the replica, once for each round and model."""
        if self._evaluated == (round_index, is_own, shared is None):
            return
        self._evaluated = round_index, is_own, shared is None
        if found := await self._announced(lambda: self._held_out(shared)):
            await self.report(round_index, found, is_own=is_own)

    async def report(
        self, round_index: int, sums: Sums, *, is_own: bool, awaits: bool = True
    ) -> None:
        """Send an evaluation at once, so that the last site to do so has the pooled result."""
        is_sent = report_held_out(
            self._emit, round_index, sums, is_own=is_own, data_weights=self.data_weights
        )
        self._progress.count()
        await self._client.send_events(DELIVERY_S)
        self._awaited = (round_index, is_own) if is_sent and awaits else None

    async def await_pooled(self) -> None:
        """Wait briefly until the last evaluation is pooled, for a program that reads it."""
        client = self._client
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_POOLED_S):
                while self._awaited is not None and client.connected:
                    index, is_own = self._awaited
                    if any(e.round >= index and e.replica <= is_own for e in client.held_out):
                        return
                    self._progress.count()
                    await asyncio.sleep(0.05)
                    await client.send_events(DELIVERY_S, always=True)

    async def sketch(self, round_index: int) -> None:
        """Send a sketch once for each round, in the background, as the coordinator may be away."""
        if self._sketched == round_index:
            return
        self._sketched = round_index
        parameters, probs = await self._announced(self._sketches)
        if is_finite(parameters) and self._client.connected:
            rows = probs.tolist() if probs is not None and is_finite(probs) else []
            task = asyncio.create_task(self._client.sketch(round_index, parameters.tolist(), rows))
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)

    def compare_losses(self, advise: Callable[[Sequence[str]], None]) -> None:
        """Send the first steps' losses once, in the background; `advise` gets the answer."""
        early = self._replica.early_losses
        if self._has_sent_losses or len(early) < EARLY_STEPS or not self._client.connected:
            return
        self._has_sent_losses = True
        losses = [float(loss) for loss in early]

        async def send() -> None:
            advise(await self._client.compare_losses(losses))

        if all(map(math.isfinite, losses)):
            task = asyncio.create_task(send())
            self._sending.add(task)
            task.add_done_callback(self._sending.discard)

    async def finish(self) -> None:
        """Wait for the sketches and losses that are under way."""
        await asyncio.gather(*self._sending)

    async def _announced(self, work: Callable[[], R]) -> R:
        with self._progress.busy("evaluation", EVALUATION_S):
            result = await asyncio.get_running_loop().run_in_executor(self._thread, work)
            self._progress.count()
        return result

    def _held_out(self, shared: Tensor | None) -> Sums | None:
        engine, replica = self._engine, self._replica
        if isinstance(engine, Engine):  # without data weights all sites have the same batches
            parameters = replica.parameters if shared is None else shared
            vectors = engine.renewed(parameters, replica.buffers, replica.counters, replica.worker)
            report = engine.evaluate(*vectors, replica.worker)
            named = [item for item in report.metrics.items() if is_name(item[0])][:NAMES_MAX]
            return {name: (value, 1) for name, value in (*named, ("loss", report.loss))}
        return engine.held_out() if isinstance(engine, EvaluatingEngine) else None

    def _sketches(self) -> tuple[Tensor, Tensor | None]:
        engine, replica = self._engine, self._replica
        log_probs = engine.probe(POSITIONS) if isinstance(engine, EvaluatingEngine) else None
        if isinstance(engine, Engine) and engine.predicts:
            log_probs = engine.predict(
                replica.parameters, replica.buffers, replica.counters, POSITIONS
            )
        probs = None if log_probs is None else sketch_predictions(log_probs)
        return sketch_parameters(replica.parameters), probs
