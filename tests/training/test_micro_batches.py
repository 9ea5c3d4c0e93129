"""No forward pass beside training is larger than a micro-batch, and the results stay."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.runtime.measure import replicas
from gossamer.runtime.measure.sensitivity import sensitivity_of
from gossamer.runtime.measure.settings import Measure
from gossamer.tasks.images import ImageTask
from gossamer.training.engine import Engine
from gossamer.training.forward_passes import POSITIONS_MAX, check_parts
from harnesses.toy_tasks import TinyMLP


def text() -> gm.TextTask:
    return gm.TextTask(
        model="llama-nano", batch_size=6, sequence_length=40, eval_sequences=7, probe_sequences=7
    )


def images() -> ImageTask:
    pixels = torch.randn(23, 1, 8, 8, generator=torch.Generator().manual_seed(0))
    data = TensorDataset(pixels, torch.arange(23) % 3)
    return ImageTask(train=data, test=data, batch_size=6)


def watched(task: Any, **training: Any) -> tuple[Engine, list[int]]:
    """Return an engine, and the samples of each forward pass of its task's models."""
    sizes: list[int] = []
    build = task.build

    def build_watched() -> nn.Module:
        model = build()
        model.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
        return model

    task.build = build_watched
    if hasattr(task, "prepare"):
        task.prepare(num_workers=2, seed=0, num_steps=1)
    return Engine(task, gm.Training(workers=2, **training), seed=0, total_steps=1, real=True), sizes


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make", "training", "largest"),
    [
        (text, {}, 6),
        (text, {"accumulate": 3}, 2),
        (text, {"batch_sizes": (3, 6)}, 3),
        (images, {"accumulate": 2}, 3),
        (TinyMLP, {"accumulate": 4}, 4),
        (TinyMLP, {}, 64),  # nothing says that a user's loss is a mean over samples
    ],
)
def test_measurements_take_micro_batches(make: Any, training: dict[str, Any], largest: int) -> None:
    task = make()
    engine, sizes = watched(task, **training)
    rows, (replica, _) = engine.new_replicas(2)
    engine.train(replica, 1)
    vectors = replica.parameters, replica.buffers, replica.counters
    report, log_probs = engine.evaluate(*vectors), engine.predict(*vectors)
    sensitivity_of(task, engine.layout, rows, engine.state_dict(*vectors), engine.training)
    assert max(sizes) == largest

    batches = list(task.eval_batches())
    with torch.no_grad():
        losses = [float(task.loss(engine.model, batch)) for batch in batches]
        logits = task.predict(engine.model, task.probe_batch())
    assert report.loss == pytest.approx(sum(losses) / len(losses), rel=1e-5)
    torch.testing.assert_close(log_probs, logits.flatten(0, -2).log_softmax(-1))
    if make is images:
        assert report.metrics == pytest.approx(task.metrics(engine.model, *batches))


@pytest.mark.parametrize("num_parts", [4, 16])
def test_a_summed_loss_is_refused_where_the_batch_does_not_fit(num_parts: int) -> None:
    class Summed(TinyMLP):
        def loss(self, model: nn.Module, batch: Any) -> Tensor:
            if len(batch[0]) > 4:
                raise torch.OutOfMemoryError
            return super().loss(model, batch) * len(batch[0])

    task = Summed()
    with torch.no_grad(), pytest.raises(ConfigError, match=r"train\.accumulate"):
        check_parts(task, task.build(), task.train_batch(0, 0), num_parts)


def test_large_predictions_are_not_held_for_all_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicas, "_PREDICTED_MAX", 1000)
    monkeypatch.setattr(replicas, "js_distance", lambda given: [len(each) for each in given])
    engine, _ = watched(text())
    vectors = [(r.parameters, r.buffers, r.counters) for r in engine.new_replicas(2)[1]]
    measured = replicas.measure_replicas(engine, vectors, Measure())
    assert measured["js_distance"] == [POSITIONS_MAX] * 2
