"""Measurements at a finished boundary: loss of the averaged model, and disagreement."""

import hashlib
import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gossamer.comm.divergence import js_distance, js_divergence_mway
from gossamer.comm.mixing.merge import mean_of, weighted_average
from gossamer.core.introspection import implements
from gossamer.decoupled.anchored_average import Vectors
from gossamer.runtime.measure.consensus import l2_consensus
from gossamer.runtime.measure.pooled import pool
from gossamer.runtime.measure.settings import Measure
from gossamer.training.engine import Engine, EvalReport
from gossamer.training.forward_passes import POSITIONS_MAX, log_probabilities
from gossamer.training.task import FineTunes, StandsForText, Task

_PREDICTED_MAX = 1 << 26  # log-probabilities of one worker; those of all are held at once


def average(vectors: Sequence[Vectors], weights: Sequence[float] | None = None) -> Vectors:
    """The averaged model: mean of parameters and float buffers, maximum of integer ones."""
    parameters, buffers, counters = zip(*vectors, strict=True)
    mean = mean_of if weights is None else partial(weighted_average, weights=weights)
    return mean(parameters), mean(buffers), torch.stack(counters).amax(dim=0)


def averaged_state(
    engine: Engine,
    vectors: Sequence[Vectors],
    weights: Sequence[float] | None = None,
    model: Vectors | None = None,
) -> dict[str, Tensor]:
    """Return the state dict of the averaged model, as `measure_replicas` evaluates it."""
    return engine.state_dict(*engine.renewed(*(model or average(vectors, weights))))


def is_measured_first(task: Task) -> bool:
    """Return whether a run is also evaluated before training, as round 0."""
    return implements(task, FineTunes) and (task.is_pretrained or task.is_chat)


def measure_replicas(
    engine: Engine,
    vectors: Sequence[Vectors],
    settings: Measure,
    weights: Sequence[float] | None = None,
    model: Vectors | None = None,
) -> dict[str, Any]:
    """Held-out loss and metrics of the averaged model, L2 and JS disagreement of the replicas.

    Args:
        vectors: (parameters [P], buffers [B], counters [I]) of each worker.
        settings: what else is wanted.
        weights: of each worker in the averaged model: the share of its own data; None: equal.
        model: evaluated in place of the averaged model.
    """
    averaged = engine.renewed(*(model or average(vectors, weights)))
    report, of_sites = _held_out(engine, averaged)
    fields: dict[str, Any] = {
        "eval_loss": report.loss,
        "eval_perplexity": _perplexity(engine, report.loss),
        "eval_bits_per_byte": _bits_per_byte(engine, report.loss),
        "eval_accuracy": None,
        "eval_excess_loss": None,
        **{f"eval_{name}": value for name, value in report.metrics.items() if name != "loss"},
        **of_sites,
        "consensus_l2": l2_consensus([v[0] for v in vectors]),
        "js_distance": None,
        "js_divergence_mway": None,
    }
    if engine.predicts:
        predictions = [_bounded(engine.predict(*v)) for v in vectors]
        fields["js_distance"] = js_distance(predictions) if len(vectors) > 1 else 0.0
        fields["js_divergence_mway"] = js_divergence_mway(predictions)
    if settings.samples:
        fields["samples"] = engine.write(*averaged, settings.samples)
    if settings.workers:
        fields["worker_eval_losses"] = [
            _held_out(engine, engine.renewed(*v))[0].loss for v in vectors
        ]
    return fields


def _held_out(engine: Engine, vectors: Vectors) -> tuple[EvalReport, dict[str, Any]]:
    """Return a model's evaluation; pooled, and with each site's, if they hold out their own."""
    if not engine.holds_out_by_site:
        return engine.evaluate(*vectors), {}
    engine.weigh_sites()
    sums = {}
    for site in range(engine.training.workers):
        own = engine.evaluate(*vectors, site)
        sums[site] = {name: (mean, 1) for name, mean in (own.metrics | {"loss": own.loss}).items()}
    pooled = pool(sums, engine.data_weights)
    return EvalReport(pooled["loss"], pooled["metrics"]), {"sites": pooled["sites"]}


def _bounded(log_probs: Tensor) -> Tensor:
    """Return a worker's predictions; of large ones only `POSITIONS_MAX` positions."""
    is_large = log_probs.numel() > _PREDICTED_MAX
    return log_probabilities(log_probs, POSITIONS_MAX) if is_large else log_probs


def _perplexity(engine: Engine, loss: float) -> float | None:
    return math.exp(min(loss, 700.0)) if engine.unit == "tokens" else None


def _bits_per_byte(engine: Engine, loss: float) -> float | None:
    """The loss in a unit that does not depend on the tokenizer; None where there is no text."""
    if not implements(engine.task, StandsForText):
        return None
    num_bytes = engine.task.bytes_per_unit  # 0 where the tokenizer knows none of the text
    return loss / (math.log(2) * num_bytes) if num_bytes else None


def sha256_of(rows: Tensor) -> str | None:
    """Return the SHA-256 of all workers' parameters [M, P]; None without numerics."""
    if rows.is_meta:
        return None
    digest = hashlib.sha256()
    for row in rows.detach().cpu():
        digest.update(row.contiguous().view(torch.uint8).numpy().data)
    return digest.hexdigest()
