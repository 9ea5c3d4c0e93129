"""Methods that make their own steps, around a user's loop: `run.step(closure)`."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.core.seeding import derive_seed
from gossamer.errors import ConfigError, NonFiniteError
from gossamer.methods import Method
from gossamer.training.layout import ParameterLayout
from gossamer.training.optimizers.inner import learning_rate_at
from gossamer.training.settings import Training
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.tiers import scheduled
from harnesses.toy_tasks import TinyMLP

ROUNDS = 3
RATE = 0.05
MIXVR = gm.LocalMixVR(inner_steps=4, alpha=0.5)
CONSTANT = Training(learning_rate=RATE, schedule="constant", warmup_steps=0)
COSINE = Training(learning_rate=RATE, schedule="cosine", warmup_steps=2, schedule_steps=12)


class Normalised(TinyMLP):
    """A task with buffers, whose first weights do not depend on the global generator."""

    dropout = 0.0

    def build(self) -> nn.Module:
        model = nn.Sequential(
            nn.Linear(6, 8), nn.Tanh(), nn.BatchNorm1d(8), nn.Dropout(self.dropout), nn.Linear(8, 4)
        )
        generator = torch.Generator().manual_seed(1)
        for parameter in model.parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)
        return model


class Dropping(Normalised):
    dropout = 0.3


def flat(model: nn.Module) -> Tensor:
    named = dict(model.named_parameters())
    return torch.cat([named[s.name].detach().flatten() for s in ParameterLayout.of(model).slots])


def backward(task: TinyMLP, model: nn.Module, batch: Any) -> Tensor:
    model.zero_grad()
    loss = task.loss(model, batch)
    loss.backward()
    return loss


def loop(
    address: str, method: Method, task: TinyMLP, training: Training, worker: int, **options: Any
) -> tuple[nn.Module, int]:
    """A user's program with the simulator's batches; returns its model and its first step."""
    model = task.build()
    if worker:  # it must begin with the first worker's weights, in the method's state too
        nn.init.zeros_(model[0].weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: learning_rate_at(step, training, 12) / RATE
    )
    with gm.join(
        address,
        method=method,
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        worker=worker,
        **options,
    ) as run:
        first = run.steps_completed
        while not run.over:
            torch.manual_seed(derive_seed(0, "step", worker, run.steps_completed))
            batch = task.train_batch(worker, run.steps_completed)
            run.step(partial(backward, task, model, batch))
            scheduler.step()
        assert run.steps_completed == run.num_steps
    return model, first


def assert_simulated(
    model: nn.Module, method: Method, task: TinyMLP, training: Training, workers: int
) -> None:
    result = gm.simulate(
        method=method, task=task, training=training, workers=workers, rounds=ROUNDS
    )
    expected = result.parameters.reshape(-1, len(flat(model)))[0]
    assert (expected - flat(task.build())).abs().max() > 1e-2
    torch.testing.assert_close(flat(model), expected, rtol=0, atol=1e-5)


@pytest.mark.extended
@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize(
    ("method", "workers"),
    [
        (MIXVR, 2),
        (gm.MinibatchSGD(inner_steps=4), 2),
        (gm.FedAC(inner_steps=4), 1),
        *scheduled(
            (gm.MinibatchASGD(inner_steps=4), 1),
            (gm.LocalMomentum(inner_steps=4), 1),
            (gm.SlowcalSGD(inner_steps=4), 1),
            (gm.Mu2SGD(inner_steps=4), 1),
            (gm.Storm(inner_steps=4), 1),
            (gm.AnytimeSGD(inner_steps=4), 1),
        ),
    ],
    ids=lambda value: getattr(value, "name", None),
)
def test_a_loop_reaches_the_simulators_parameters(
    tmp_path: Path, method: Method, workers: int
) -> None:
    task = Dropping() if workers == 1 else Normalised()  # threads share the random generator
    training = CONSTANT if method.name == "fedac" else COSINE
    with (
        coordinator(tmp_path, method, workers=workers, rounds=ROUNDS, linger_s=0.1) as address,
        ThreadPoolExecutor(workers) as threads,
    ):
        work = partial(loop, address, method, task, training)
        done = list(threads.map(work, range(workers), timeout=PATIENCE_S))
    for model, _ in done:
        assert_simulated(model, method, task, training, workers)
        assert model[2].num_batches_tracked == ROUNDS * 4  # one for each batch, not for each point


@pytest.mark.extended
def test_a_restart_continues_the_method_and_the_schedule(tmp_path: Path) -> None:
    task = Dropping()
    for rounds, expected in ((1, 0), (ROUNDS, 4)):
        with coordinator(tmp_path, MIXVR, workers=1, rounds=rounds, linger_s=0.1) as address:
            model, first = loop(address, MIXVR, task, COSINE, 0, folder=tmp_path / "run")
        assert first == expected
    assert_simulated(model, MIXVR, task, COSINE, 1)


@pytest.mark.extended
def test_mistakes_in_the_loop_are_refused_and_change_nothing(tmp_path: Path) -> None:
    task = Normalised()
    model = task.build()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    with (
        coordinator(tmp_path, MIXVR, workers=1, rounds=ROUNDS, linger_s=0.1) as address,
        gm.join(address, method=MIXVR, model=model, optimizer=optimizer) as run,
    ):
        while not run.over:
            batch = task.train_batch(0, run.steps_completed)
            closure = partial(backward, task, model, batch)
            mistakes: dict[str, Callable[[], object]] = {
                r"local_mixvr .* call `run.step\(closure\)`": partial(run.step, 0.5),
                r"remove `optimizer.step\(\)`": optimizer.step,
                "left no gradient": partial(run.step, partial(task.loss, model, batch)),
                "must return the loss": partial(run.step, lambda c=closure: [c()]),
            }
            for message, mistake in mistakes.items():
                with pytest.raises(ConfigError, match=message):
                    mistake()
            with torch.no_grad():
                run.step(closure)
    optimizer.step()  # allowed again
    assert_simulated(model, MIXVR, task, CONSTANT, 1)
    assert model[2].num_batches_tracked == ROUNDS * 4


@pytest.mark.parametrize(
    ("method", "scale", "error", "message"),
    [
        (gm.FedAC(inner_steps=4), 1.0, ConfigError, "^fedac .* the rate must be constant"),
        (gm.DiLoCo(inner_steps=4), 1.0, ConfigError, "^run.step: diloco takes no closure"),
        (MIXVR, torch.nan, NonFiniteError, "^training loss of worker 0 is not finite after 0"),
    ],
)
def test_a_loop_that_cannot_continue_ends_with_the_reason(
    tmp_path: Path, method: Method, scale: float, error: type[Exception], message: str
) -> None:
    task = Normalised()
    model = task.build()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    with (
        coordinator(tmp_path, method, workers=1, rounds=1, linger_s=0.1) as address,
        pytest.raises(error, match=message),
        gm.join(address, method=method, model=model, optimizer=optimizer) as run,
    ):
        while run.step(lambda: scale * backward(task, model, task.train_batch(0, 0))):
            optimizer.param_groups[0]["lr"] /= 2


def test_settings_that_would_be_ignored_are_refused(tmp_path: Path) -> None:
    model = Normalised().build()
    first, *rest = model.parameters()
    sgd = partial(torch.optim.SGD, lr=RATE)
    refused: dict[str, dict[str, Any]] = {
        "AdamW would be ignored": {"optimizer": torch.optim.AdamW([first, *rest])},
        "momentum=0.9 would": {"optimizer": sgd([first, *rest], momentum=0.9)},
        "weight_decay=0.1 would": {"optimizer": sgd([first, *rest], weight_decay=0.1)},
        "different learning rates": {"optimizer": [sgd([first], lr=1.0), sgd(rest)]},
        "lacks '0.weight'": {"optimizer": sgd(rest)},
        "has others too": {"optimizer": sgd([first, *rest, torch.ones(1)])},
        "takes its learning rate from an optimizer": {},
        "^master_weights: local_mixvr": {"master_weights": dict},
        "^rejoin_moments: local_mixvr": {"rejoin_moments": "reset"},
    }
    with coordinator(tmp_path, MIXVR, workers=1, rounds=1, linger_s=0.1) as address:
        for message, options in refused.items():
            with (
                pytest.raises(ConfigError, match=message),
                gm.join(address, method=MIXVR, model=model, **options),
            ):
                pass
