"""The plain loop of `examples/default_method.py` and the simulator make nearly the same model."""

import runpy
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

import gossamer as gm
from gossamer.decoupled.merging.relearning import Relearning
from gossamer.training.optimizers.inner import learning_rate_at
from gossamer.training.scaling.rate_limits import safe_rate
from harnesses.decoupled_runs import QUIET
from harnesses.toy_tasks import TinyMLP

pytestmark = pytest.mark.extended

EXAMPLE = str(Path(__file__).parents[3] / "examples" / "default_method.py")
SITES = 4
STEPS = 150
TRAINING = gm.Training(
    global_batch="keep",
    batch_size=64,
    learning_rate=0.003,
    final_learning_rate=0,
    beta2=0.999,
    weight_decay=0,
    clip_norm=0.1,
)


class Classes(TinyMLP):
    """The teacher's largest output is the class, and each build has the same weights."""

    def build(self) -> nn.Sequential:
        with torch.random.fork_rng():
            torch.manual_seed(0)
            return super().build()

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        return nn.functional.cross_entropy(model(batch[0]), batch[1].argmax(-1))


TASK = Classes(128, 256, 8, batch_size=64)


def simulated() -> nn.Module:
    result = gm.simulate(
        method=gm.build_method("recommended", {"fragments": 2, "merge_momentum": 0.5}),
        task=TASK,
        workers=SITES,
        rounds=STEPS // 30,
        training=TRAINING,
        measure=QUIET,
        network=gm.Network(bandwidth="130Mbit/s"),
        timing=gm.Timing(step_time=4.0, parameters=10**9, ranks=8),
    )
    model = TASK.build()
    model.load_state_dict(result.averaged)
    return model


def by_example() -> nn.Module:
    def loss(replica: nn.Module, site: int, step: int) -> Tensor:
        number, part = divmod(step, SITES)
        inputs, targets = (each.chunk(SITES)[part] for each in TASK.train_batch(site, number))
        return TASK.loss(replica, (inputs, targets))

    example = runpy.run_path(EXAMPLE)
    model = TASK.build()
    settings = example["Settings"](
        num_slices=12, safe_rate=safe_rate(model), clip_norm=TRAINING.clip_norm
    )
    rates = [learning_rate_at(step, TRAINING, STEPS) for step in range(STEPS)]
    example["train"](model, loss, rates, settings)
    return model


@torch.no_grad()
def held_out_loss(model: nn.Module) -> float:
    return float(torch.stack([TASK.loss(model, batch) for batch in TASK.eval_batches()]).mean())


@torch.no_grad()
def change_of(model: nn.Module) -> Tensor:
    start = parameters_to_vector(TASK.build().parameters())
    return parameters_to_vector(model.parameters()) - start


def test_the_example_ends_near_the_simulator(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without momentum on one side, the losses are 4 % apart."""
    monkeypatch.setattr(Relearning, "share", 0.0)  # which the example does not detect
    product = simulated()
    example = by_example()
    assert held_out_loss(example) == pytest.approx(held_out_loss(product), rel=0.02)
    assert 0.9 < change_of(example).norm() / change_of(product).norm() < 1.1
    assert torch.cosine_similarity(change_of(example), change_of(product), 0) > 0.94


def test_the_example_learns_its_own_task(capsys: pytest.CaptureFixture[str]) -> None:
    with torch.random.fork_rng():
        runpy.run_path(EXAMPLE, run_name="__main__")
    *_, before, _, after = capsys.readouterr().out.split()
    assert float(after) < 0.6 * float(before)


@pytest.mark.standard
def test_the_examples_last_merge_sends_the_syncers_error() -> None:
    syncer = runpy.run_path(EXAMPLE)["Syncer"](torch.zeros(4))
    syncer.error += 0.5
    # Three levels hold equal values exactly.
    final = syncer.last_merge([torch.full((4,), 1.0), torch.full((4,), 3.0)])
    torch.testing.assert_close(final, torch.full((4,), 2 - 0.5))
