"""What a program trains beside one model: parameters outside it, further models, and an EMA."""

import copy
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.testing import assert_close

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.methods import METHODS
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.ema import Ema
from gossamer.program.state.models import as_module, outside_parameters
from gossamer.report.exporting import export_run
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.thread_sites import thread_sites

DILOCO, DECOUPLED = (METHODS[name](inner_steps=4) for name in ("diloco", "decoupled_diloco"))
BOTH = pytest.mark.parametrize("method", [DILOCO, DECOUPLED], ids=lambda method: method.name)
Join = Callable[..., Any]


def at_two_sites(
    folder: Path,
    method: gm.Method,
    program: Callable[[Join, int], Any],
    rounds: int = 3,
    ranks: int = 1,
) -> list[Any]:
    """Return each rank's result; the second site has `ranks`."""

    def start(worker: int, site: Any) -> Any:
        given = {"method": method, "worker": worker}
        given |= {"folder": folder, "checkpoint_every": 1} if ranks == 1 else {}
        return program(lambda **more: gm.join(address, site=site, **given, **more), worker)

    sites = [ALONE, *(thread_sites(ranks) if ranks > 1 else [ALONE])]
    with (
        patch("gossamer.program.joining.site_of", lambda site: site),
        ThreadPoolExecutor(len(sites)) as pool,
        coordinator_and_syncers(folder, method, workers=2, rounds=rounds) as address,
    ):
        return list(pool.map(start, [0] + [1] * ranks, sites, timeout=PATIENCE_S))


def layer(seed: int, width: int = 3) -> nn.Module:
    model, generator = nn.Linear(width, width), torch.Generator().manual_seed(seed)
    for weight in model.parameters():
        weight.data.normal_(std=0.3, generator=generator)
    return model


def descend(optimizer: torch.optim.Optimizer, error: Tensor) -> None:
    optimizer.zero_grad()
    error.square().mean().backward()
    optimizer.step()


def saved(folder: Path) -> dict[str, Tensor]:
    return load_file(folder / "model.safetensors")


def assert_same(one: Any, other: Any) -> None:
    assert_close(one, other, rtol=0, atol=0)


def with_head(join: Join, worker: int, *, is_inside: bool = False) -> Any:
    model, head = layer(worker), layer(worker + 2)
    scale = nn.Parameter(torch.tensor(1.0)) if is_inside else torch.tensor(1.0, requires_grad=True)
    outside = [*head.parameters(), scale]
    optimizer = torch.optim.Adam([*model.parameters(), *outside], 0.05)
    given = nn.ModuleList([model, nn.ParameterList(outside)]) if is_inside else model
    with join(model=given, optimizer=optimizer, evaluate=lambda m: 1 / (m is given)) as run:
        while not run.over:
            descend(optimizer, scale * head(model(torch.eye(3))) - worker)
            run.step(1.0)
    return model.state_dict(), {str(index): p.detach() for index, p in enumerate(outside)}


@pytest.mark.extended
def test_outside_parameters_train_and_resume_as_if_they_were_in_the_model(tmp_path: Path) -> None:
    method = METHODS["local_sgd"](inner_steps=4)
    inside, _ = at_two_sites(tmp_path / "in", method, lambda *a: with_head(*a, is_inside=True))
    at_two_sites(tmp_path, method, with_head, rounds=2)
    assert_same(at_two_sites(tmp_path, method, with_head), [inside, inside])
    result = tmp_path / "worker-001/model"
    assert_same((saved(result), saved(result / "outside_model")), inside)


def test_master_weights_are_no_outside_parameters() -> None:
    model, head = layer(0).bfloat16(), list(layer(1).parameters())
    masters = [weight.detach().float().requires_grad_() for weight in model.parameters()]
    assert outside_parameters(model, torch.optim.SGD(head + masters)) == head
    assert outside_parameters(model, torch.optim.SGD(head)) == head
    flat = torch.zeros(12, requires_grad=True)
    views = {"weight": flat[:9], "bias": flat[9:]}
    assert outside_parameters(model, torch.optim.SGD([flat, *head]), views.copy) == head
    assert not outside_parameters(model, torch.optim.SGD(head), state=[nn.ParameterList(head)])


def gan(join: Join, worker: int) -> Any:
    """As StyleGAN's loop, where a model is frozen outside its own phase."""
    models = {"generator": layer(worker), "critic": layer(worker + 2)}
    optimizers = {name: torch.optim.Adam(m.parameters(), 0.05) for name, m in models.items()}
    wrapped = {name: nn.DataParallel(m.requires_grad_(False)) for name, m in models.items()}
    events: list[Any] = []
    run = join(model=wrapped, optimizer=[*optimizers.values()], events=lambda *e: events.append(e))
    for step in run.steps(24):
        for name in ["critic"] if step % 4 else ["critic", "critic", "generator"]:
            models[name].requires_grad_()
            descend(optimizers[name], models["critic"](models["generator"](torch.eye(3))) - worker)
            models[name].requires_grad_(False)
        run.step(1.0)
    assert "frozen_parameter" not in repr(events)
    return {name: model.state_dict() for name, model in models.items()}


@pytest.mark.extended
@BOTH
def test_a_gan_ends_equal_and_each_model_loads(tmp_path: Path, method: gm.Method) -> None:
    first, second = at_two_sites(tmp_path, method, gan, rounds=6)
    assert_same(first, second)
    assert_same({name: saved(tmp_path / "worker-000/model" / name) for name in first}, first)
    export_run(tmp_path, tmp_path / "out", which=5)
    for name in first:
        layer(0).load_state_dict(saved(tmp_path / "out" / name))


def test_alone_all_parts_are_saved(tmp_path: Path) -> None:
    models, scale = [layer(0), layer(1)], nn.Parameter(torch.ones(()))
    optimizer, ema = torch.optim.SGD([scale, *models[0].parameters()]), layer(2)
    run = gm.join(folder=tmp_path)
    run.use(models, optimizer=optimizer, ema=ema)
    for _ in run.steps(1):
        run.step(1.0)
    parts = {"0": models[0], "1": models[1], "ema_weights": ema}
    for name, part in (parts | {"outside_model": nn.ParameterList([scale])}).items():
        assert_same(saved(tmp_path / "worker-000/model" / name), part.state_dict())


@pytest.mark.parametrize(
    "given", [{}, "gpt", [torch.ones(1)], {"../a": nn.ReLU()}, {"train": nn.ReLU()}]
)
def test_what_is_no_model_is_refused(given: Any) -> None:
    with pytest.raises(ConfigError, match=r"^model"):
        as_module(given, None)


def test_what_is_no_ema_is_refused() -> None:
    with pytest.raises(ConfigError, match="ema: got float"):
        Ema(0.999)
    with pytest.raises(ConfigError, match="pass a copy"):
        Ema(model := layer(0)).begin(model, dict(model.named_parameters()))


class Shadows:
    """An EMA that is no module, counts in a plain number, and replaces its tensors when loaded."""

    def __init__(self, model: nn.Module) -> None:
        self.count, self.weights = 0, [weight.detach().clone() for weight in model.parameters()]

    def state_dict(self) -> dict[str, Any]:
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(copy.deepcopy(state))


def with_ema(join: Join, worker: int) -> Any:
    """Return the states of three kinds of EMA, and the weights at the start and after each step."""
    model = layer(worker, 80)
    model.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
    averaged = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    shadows, twin = Shadows(model), copy.deepcopy(model)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    emas = [shadows, averaged, SimpleNamespace(ema=twin)]
    with join(model=model, optimizer=optimizer, ema=emas) as run:
        seen = [model.weight.detach().clone()]
        while not run.over:
            descend(optimizer, model(torch.eye(80)) - worker)
            averaged.update_parameters(model)
            shadows.count += 1
            for weight in (shadows.weights[0], twin.weight.data):
                weight.lerp_(model.weight.data, 0.1)
            seen.append(model.weight.detach().clone())
            run.step(1.0)
        twin.weight.data.add_(worker)
        run._loops.has_reported_end = False  # as `inclusive=True` allows a further step
        run.step(1.0)
    return [held.state_dict() for held in (shadows, averaged, twin)], seen


def ema_of(weights: list[Tensor]) -> Tensor:
    return weights[0] if len(weights) == 1 else 0.9 * ema_of(weights[:-1]) + 0.1 * weights[-1]


@pytest.mark.extended
def test_an_ema_is_that_of_the_mean_weights_across_a_resume(tmp_path: Path) -> None:
    before = at_two_sites(tmp_path, DILOCO, with_ema, rounds=2)
    after = at_two_sites(tmp_path, DILOCO, with_ema)
    expected = sum(ema_of(before[site][1] + after[site][1][1:]) for site in (0, 1)) / 2
    shadows, averaged, twin = states = after[0][0]
    assert_close([shadows["weights"][0], twin["weight"]], [expected, expected])
    assert shadows["count"] == averaged["n_averaged"] == 12
    assert twin["mask"].tolist() == [0.0, -torch.inf]
    assert_same(saved(tmp_path / "worker-001/model/ema_weights")["2.weight"], twin["weight"])
    for other, _ in after:
        assert_same(other, states)


@pytest.mark.extended
def test_learners_end_with_the_emas_that_had_the_most_updates(tmp_path: Path) -> None:
    def program(join: Join, worker: int) -> Any:
        def join_experienced(**given: Any) -> Any:
            run = join(**given)
            run.given.ema.steps = 0 if worker else 10_000
            return run

        return with_ema(join_experienced, worker)

    (first, seen), (second, _) = at_two_sites(tmp_path, DECOUPLED, program)
    assert_same(first, second)
    assert_close(first[2]["weight"], ema_of(seen))


@pytest.mark.extended
def test_all_ranks_of_a_site_end_with_the_runs_ema(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(
        "gossamer.runtime.ending.final_tensors.FEW_VALUES", 0
    )  # as a rounded difference
    results = at_two_sites(tmp_path, DILOCO, with_ema, ranks=2)
    expected = (ema_of(results[0][1]) + ema_of(results[1][1])) / 2
    for states, seen in results:
        assert_same(states, results[0][0])
        assert 1e-4 < states[2]["weight"].dist(expected) / seen[-1].dist(expected) < 0.02


@pytest.mark.extended
def test_ranks_that_train_an_outside_number_apart_end_equal(tmp_path: Path) -> None:
    goals = [1.0, 2.0, 3.0]

    def program(join: Join, worker: int) -> Tensor:
        model, scale, goal = layer(0), nn.Parameter(torch.zeros(())), goals.pop()
        optimizer = torch.optim.SGD([*model.parameters(), scale], 0.1)
        with join(model=model, optimizer=optimizer) as run:
            while not run.over:
                descend(optimizer, scale - goal)
                run.step(1.0)
        return scale.detach()

    first, *others = at_two_sites(tmp_path, DECOUPLED, program, ranks=2)
    assert_same(others, [first, first])


@pytest.mark.extended
def test_a_run_that_began_without_outside_parameters_resumes_so(
    tmp_path: Path, caplog: Any
) -> None:
    with patch("gossamer.program.site.reservation.Reservation.ask_checkpoint", return_value=True):
        at_two_sites(tmp_path, DILOCO, with_head, rounds=1)
    (tmp_path / "run.sqlite").unlink()
    caplog.clear()
    first, second = at_two_sites(tmp_path, DILOCO, with_head, rounds=2)
    assert_same(first[0], second[0])
    assert "resumes after round 1" in caplog.text and "neither exchanged nor" in caplog.text
