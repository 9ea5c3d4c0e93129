"""The state of users' models under `gm.join`: frozen, constant, sparse, sharing memory."""

import threading
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import reduce
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from test_several_models import at_two_sites
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel
from torch.testing._internal.two_tensor import TwoTensor

import gossamer as gm
from gossamer.cluster.checkpoints.user_state import encode_state
from gossamer.cluster.model.loading import loading_code
from gossamer.cluster.process import worker as worker_module
from gossamer.errors import ConfigError
from gossamer.program.ranks.site import ALONE
from gossamer.program.site.given import GivenProgram
from gossamer.program.state.ema import Ema
from gossamer.program.state.kept_state import KeptState
from gossamer.program.state.optimizer import UserOptimizer
from gossamer.report.exporting import export_run
from gossamer.training.model.watch import trainable_averages
from harnesses.engines import engine_of
from harnesses.joining import coordinator
from harnesses.notices import Notices

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

Hook = Callable[[Any], object]
LOCAL_SGD = gm.LocalSGD(inner_steps=2)


def network(seed: int = 0) -> Any:
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4))
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.3, generator=generator)
    return model


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer, worker: int, step: int) -> None:
    inputs = torch.randn(8, 4, generator=torch.Generator().manual_seed(1000 * worker + step))
    optimizer.zero_grad()
    (model(inputs) - inputs).square().mean().backward()
    optimizer.step()


def train(
    address: str,
    method: gm.Method,
    model: nn.Module,
    *,
    before: Hook = lambda run: None,
    after: Hook = lambda run: None,
    until: Hook = lambda run: False,
    **options: Any,
) -> list[str]:
    """Train with hooks around the optimizer's steps, and return the warnings."""
    told: list[str] = []

    def listen(kind: str, fields: dict[str, Any]) -> None:
        told.extend([fields["message"]] if kind == "warning" else [])

    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with gm.join(
        address, method=method, model=model, optimizer=optimizer, events=listen, **options
    ) as run:
        while not run.over and not until(run):
            before(run)
            take_step(model, optimizer, run.worker, run.steps_completed)
            after(run)
            run.step()
    return told


class Taught(nn.Module):
    """A student with its moving average, and the least norm that it has had."""

    least: Tensor

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        self.student = network(seed)
        self.teacher = network(seed).requires_grad_(False)
        self.base = network().requires_grad_(False)
        self.register_buffer("least", torch.tensor(torch.inf))

    def forward(self, inputs: Tensor) -> Any:
        return self.student(inputs)

    def follow(self, _: object = None) -> None:
        for slow, fast in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.1)
        self.least = self.least.minimum(self.student[0].weight.data.norm())


def test_a_moving_average_continues_after_a_restart_as_in_plain_pytorch(tmp_path: Path) -> None:
    plain = Taught()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for step in range(8):
        take_step(plain, optimizer, 0, step)
        plain.follow()
    first, second = Taught(), Taught(seed=1)
    with coordinator(tmp_path, LOCAL_SGD, workers=1, rounds=4, linger_s=0.0) as address:
        told = train(
            address,
            LOCAL_SGD,
            first,
            after=first.follow,
            until=lambda run: run.steps_completed == 6,
            folder=tmp_path,
        )
        export_run(tmp_path, tmp_path / "early")
        train(address, LOCAL_SGD, second, after=second.follow, folder=tmp_path)
    torch.testing.assert_close(second.state_dict(), plain.state_dict(), rtol=0, atol=0)
    assert len(told) == 1 and "'teacher.0.weight' and 4 other" in told[0]
    early = load_file(tmp_path / "early/model.safetensors")
    assert torch.equal(early["teacher.0.weight"], first.teacher[0].weight)
    saved = load_file(tmp_path / "worker-000/round-000004/worker.safetensors")
    assert not any("base" in name for name in saved)


@pytest.mark.extended
def test_a_joiner_gets_the_moving_average_though_its_donor_fails_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    donor, joiner = Taught(), Taught()
    averages: dict[int, Tensor] = {}
    has_trained, has_joined = threading.Event(), threading.Event()
    pack, failures = worker_module.pack_for_joiner, [NotImplementedError("no such copy")]

    def fail_once(*arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return pack(*arguments)

    def follow(run: Any) -> None:
        donor.follow()
        averages[run.steps_completed + 1] = donor.teacher[0].weight.clone()
        has_trained.set()

    monkeypatch.setattr(worker_module, "pack_for_joiner", fail_once)
    alone = {"min_workers": 1, "start_timeout": 0.0, "linger_s": 0.0}
    with (
        coordinator(tmp_path, LOCAL_SGD, workers=2, rounds=10**6, **alone) as address,
        ThreadPoolExecutor(1) as threads,
    ):
        going = threads.submit(
            train, address, LOCAL_SGD, donor, after=follow, until=lambda _: has_joined.is_set()
        )
        has_trained.wait()
        try:
            with gm.join(address, method=LOCAL_SGD, model=joiner) as run:
                steps = run.steps_completed
        finally:
            has_joined.set()
        going.result()
    assert not failures
    assert torch.equal(joiner.teacher[0].weight, averages[steps])


class Averaged(nn.Module):
    """A student with PyTorch's moving average of it, which is trainable."""

    def __init__(self) -> None:
        super().__init__()
        self.student = network()
        self.ema = AveragedModel(self.student, avg_fn=lambda old, new, _: 0.9 * old + 0.1 * new)

    def forward(self, inputs: Tensor) -> Any:
        return self.student(inputs)


def test_an_averaged_model_stays_the_average_under_outer_steps_and_a_restart(tmp_path) -> None:
    method = gm.DiLoCo(inner_steps=2, outer="fixed")
    seen: list[Tensor] = []

    def follow(_: object) -> None:
        model.ema.update_parameters(model.student)
        seen.append(model.student[0].weight.detach().clone())

    with coordinator(tmp_path, method, workers=1, rounds=4, linger_s=0.0) as address:
        for last in (4, None):
            model = Averaged()
            ends = {"until": lambda run, last=last: run.steps_completed == last}
            train(address, method, model, after=follow, folder=tmp_path, **ends)
    assert len(seen) == 8
    expected = reduce(lambda old, new: 0.9 * old + 0.1 * new, seen)
    torch.testing.assert_close(model.ema.module[0].weight, expected)
    saved = load_file(tmp_path / "worker-000/model/model.safetensors")
    torch.testing.assert_close(saved["ema.module.0.weight"], expected)


def test_a_run_that_began_by_exchanging_an_averaged_model_resumes(tmp_path: Path) -> None:
    with coordinator(tmp_path, LOCAL_SGD, workers=1, rounds=4, linger_s=0.0) as address:
        with patch.object(GivenProgram, "settle_averages"):
            ends = {"until": lambda run: run.steps_completed == 4}
            train(address, LOCAL_SGD, Averaged(), folder=tmp_path, **ends)
        steps: list[int] = []
        note = {"before": lambda run: steps.append(run.steps_completed)}
        train(address, LOCAL_SGD, Averaged(), folder=tmp_path, **note)
    assert steps == [4, 5, 6, 7]


def test_an_averaged_model_without_its_original_is_trained() -> None:
    assert not trainable_averages(nn.Sequential(AveragedModel(network()), nn.Linear(4, 2)))


class Annealed(nn.Linear):
    """A layer whose output depends on all its earlier calls."""

    def __init__(self) -> None:
        super().__init__(4, 4)
        nn.init.eye_(self.weight)
        nn.init.zeros_(self.bias)
        self.history: dict[str, Any] = {"calls": 0, "means": torch.zeros(0)}

    def forward(self, inputs: Tensor) -> Tensor:
        means = torch.cat([self.history["means"], inputs.detach().mean()[None]])
        self.history = {"calls": self.history["calls"] + 1, "means": means}
        return super().forward(inputs - means.sum()) / self.history["calls"]

    def get_extra_state(self) -> dict[str, Any]:
        return self.history

    def set_extra_state(self, state: dict[str, Any]) -> None:
        self.history = state


@pytest.mark.extended
def test_extra_state_continues_after_a_restart_and_is_in_the_saved_model(tmp_path: Path) -> None:
    plain, first, second, model = (Annealed() for _ in range(4))
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for step in range(8):
        take_step(plain, optimizer, 0, step)
    with coordinator(tmp_path, LOCAL_SGD, workers=1, rounds=4, linger_s=0.0) as address:
        ends = {"until": lambda run: run.steps_completed == 6}
        assert not train(address, LOCAL_SGD, first, folder=tmp_path, **ends)
        export_run(tmp_path, tmp_path / "early")
        train(address, LOCAL_SGD, second, folder=tmp_path)
    assert set(load_file(tmp_path / "early/model.safetensors")) == {"weight", "bias"}
    exec("\n".join(loading_code(tmp_path / "worker-000/model")), {"model": model})
    for own in (second, model):
        torch.testing.assert_close(own.state_dict(), plain.state_dict(), rtol=0, atol=0)


@pytest.mark.extended
def test_two_sites_export_one_model_with_its_average_and_extra_state(tmp_path: Path) -> None:
    def program(join: Any, worker: int) -> Averaged:
        model = Averaged()
        model.student.append(Annealed())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with join(model=model, optimizer=optimizer) as run:
            while not run.over:
                take_step(model, optimizer, worker, run.steps_completed)
                model.ema.update_parameters(model.student[:3])
                run.step(1.0)
        return model

    method = gm.build_method("recommended", {"inner_steps": 4})
    first, second = at_two_sites(tmp_path, method, program)
    torch.testing.assert_close(first.ema.state_dict(), second.ema.state_dict(), rtol=0, atol=0)
    export_run(tmp_path, tmp_path / "out")
    weights = load_file(tmp_path / "out/model.safetensors")
    assert weights["ema.module.0.weight"].equal(first.ema.module[0].weight)
    extra = torch.load(tmp_path / "out/extra_state.pt")
    torch.testing.assert_close(extra, {"student.3._extra_state": first.student[3].history})


def test_bytes_are_no_extra_state_that_another_site_gets(notices: Notices) -> None:
    model = Annealed()
    kept = KeptState(model, ALONE, (), Ema())
    model.history = {"pickled": torch.ones(3, dtype=torch.uint8)}
    assert kept.take() == {} and "state_not_kept" in notices.codes
    name, encoded = "extra state:_extra_state", encode_state(model.history)
    with pytest.raises(ConfigError, match="cannot take"):
        kept.give({name: encoded.shape}, {name: encoded})


def test_a_sparse_buffer_that_training_keeps_changing_is_refused() -> None:
    model = nn.Linear(2, 2)
    model.edges = nn.Buffer(torch.eye(2).to_sparse())
    model.cache = nn.Buffer(torch.eye(2).to_sparse(), persistent=False)
    kept = KeptState(model, ALONE, ("weight", "bias"), Ema())
    model.edges = 2 * model.edges  # once, as when the first pass normalises it
    for _ in range(4):
        model.cache = 2 * model.cache
        assert kept.take() == {}
    model.edges = 2 * model.edges
    with pytest.raises(ConfigError, match=r"sparse buffer 'edges'.*make it dense"):
        kept.take()


def freeze_later(
    folder: Path, method: gm.Method, step: int
) -> list[tuple[dict[int, Tensor], list[str]]]:
    """Return of two workers the first layer's weights before each step, and the warnings."""

    def work(worker: int) -> tuple[dict[int, Tensor], list[str]]:
        model, seen = network(), {}

        def before(run: Any) -> None:
            model[0].requires_grad_(run.steps_completed < step)
            seen[run.steps_completed] = model[0].weight.detach().clone()

        return seen, train(address, method, model, before=before, worker=worker)

    with (
        coordinator(folder, method, workers=2, rounds=6, linger_s=0.0) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        return list(threads.map(work, (0, 1)))


@pytest.mark.extended
@pytest.mark.parametrize("step", [3, 4], ids=["within a round", "between rounds"])
def test_a_layer_that_is_frozen_later_stays_alike_on_all_workers(tmp_path: Path, step: int) -> None:
    results = freeze_later(tmp_path, gm.DiLoCo(inner_steps=2), step)
    agreed = results[0][0][4]
    for seen, told in results:
        assert not torch.equal(seen[2], agreed) and not told
        assert all(torch.equal(seen[later], agreed) for later in range(4, 12))


@pytest.mark.extended
def test_a_method_that_keeps_moving_a_frozen_layer_says_so_once(tmp_path: Path) -> None:
    for _, told in freeze_later(tmp_path, gm.build_method("slowmo", {"inner_steps": 2}), 4):
        assert len(told) == 1 and "'0.weight' is frozen, and the method still moves" in told[0]


class Shifted(nn.Embedding):
    """Adds a row that has a sparse gradient."""

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs + super().forward(torch.tensor([1]))


def test_unusual_tensors_train_as_in_plain_pytorch_and_are_saved(tmp_path: Path) -> None:
    def build() -> Any:
        model = network()
        model[2].weight.data = model[0].weight.data.t()
        model.extend([network()[0], nn.utils.parametrizations.weight_norm(network()[2])])
        model.append(Shifted.from_pretrained(torch.ones(3, 4), freeze=False, sparse=True))
        model.register_buffer("adjacency", torch.eye(4).to_sparse())
        model.register_buffer("positions", torch.arange(4).expand(3, 4))
        model.register_buffer("narrow", torch.ones(4).to(torch.float8_e4m3fn))
        model.graph = nn.Parameter(torch.eye(4).to_sparse_csr(), requires_grad=False)
        with warnings.catch_warnings(action="ignore"):  # PyTorch deprecates them
            quantised = torch.quantize_per_tensor(torch.ones(4), 0.5, 0, torch.qint8)
        model.register_buffer("quantised", quantised)
        return model

    plain, model = build(), build()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for step in range(4):
        take_step(plain, optimizer, 0, step)
    with coordinator(tmp_path, LOCAL_SGD, workers=1, rounds=2, linger_s=0.0) as address:
        assert not train(address, LOCAL_SGD, model, folder=tmp_path)
    assert torch.equal(model[2].weight.t(), model[0].weight)
    assert torch.equal(model[0].weight, plain[0].weight)
    saved = load_file(tmp_path / "worker-000/model/model.safetensors")
    assert torch.equal(saved["2.weight"], plain[2].weight)


def test_only_an_adapter_is_sent_of_a_model_with_a_quantised_base(tmp_path: Path) -> None:
    """Also at the start, where the workers' adapters differ."""

    def work(worker: int) -> int:
        model = network(seed=worker)
        model.register_buffer("packed", torch.ones(200, 200, dtype=torch.int8))
        model.register_buffer("scales", torch.ones(200, 200))
        model.wrapped = nn.Parameter(TwoTensor(torch.ones(2), torch.ones(2)), requires_grad=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with gm.join(address, method=LOCAL_SGD, model=model, worker=worker) as run:
            while not run.over:
                take_step(model, optimizer, worker, run.steps_completed)
                run.step()
        return sum(run.summary["bytes_by_kind"].values())

    with (
        coordinator(tmp_path, LOCAL_SGD, workers=2, rounds=2, linger_s=0.0) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        assert max(threads.map(work, (0, 1))) < 200 * 200 / 10


def test_channels_last_weights_keep_their_order_in_memory() -> None:
    model: Any = nn.Conv2d(3, 4, 2)
    model.to(memory_format=torch.channels_last)
    own = engine_of(model)
    own.replica.parameters.copy_(torch.arange(52.0))
    own.values.give()
    assert model.weight.is_contiguous(memory_format=torch.channels_last)
    assert torch.equal(model.weight, torch.arange(48.0).view(4, 3, 2, 2))


def test_a_fused_optimizer_continues_from_copied_moments_of_channels_last_weights() -> None:
    models: list[Any] = [nn.Conv2d(3, 4, 2, bias=False) for _ in range(2)]
    gradient = (
        torch.arange(48.0).view(4, 3, 2, 2).sin().contiguous(memory_format=torch.channels_last)
    )
    for model in models:
        model.to(memory_format=torch.channels_last).weight.grad = gradient
    first, second = (torch.optim.AdamW(model.parameters(), 0.1, fused=True) for model in models)
    first.step()
    models[1].load_state_dict(models[0].state_dict())
    moments = UserOptimizer(first, model=models[0]).state_tensors()
    sent = {name: tensor.contiguous().clone() for name, tensor in moments.items()}
    UserOptimizer(second, model=models[1]).load_state_tensors(sent)
    first.step()
    second.step()
    assert torch.equal(models[0].weight, models[1].weight)


REFUSED: dict[str, Callable[[Any], object]] = {
    "buffer 'view' shares memory with parameter '0.weight'": lambda model: model.register_buffer(
        "view", model[0].weight.data[1]
    ),
    "buffer 'table' is on the meta device": lambda model: model.register_buffer(
        "table", torch.empty(2, device="meta")
    ),
    "buffer '3.running_mean' has no shape yet": lambda model: model.append(
        nn.LazyBatchNorm1d(affine=False)
    ),
    "'edges' is of layout torch.sparse_coo": lambda model: model.register_parameter(
        "edges", nn.Parameter(torch.eye(2).to_sparse())
    ),
    "'turn' is torch.complex64.*view_as_real": lambda model: model.register_parameter(
        "turn", nn.Parameter(torch.ones(2, dtype=torch.complex64))
    ),
}


@pytest.mark.parametrize("error", REFUSED)
def test_a_tensor_that_cannot_be_exchanged_is_refused_by_name(error: str) -> None:
    model = network()
    REFUSED[error](model)
    with pytest.raises(ConfigError, match=error):
        engine_of(model)


class Stateful(nn.Linear):
    def __init__(self) -> None:
        super().__init__(2, 2)
        self.requires_grad_(False)
        self.calls = 0
        self.register_buffer("edges", torch.eye(2).to_sparse())
        self.register_buffer("cache", torch.zeros(2), persistent=False)
        self.register_buffer("late", None)

    def get_extra_state(self) -> dict[str, int]:
        return {"calls": self.calls}


CHANGES: dict[str, tuple[Callable[[Any], object], str | None]] = {
    "extra state": (lambda m: setattr(m, "calls", m.calls + 1), "extra state '_extra_state'"),
    "sparse, once": (lambda m: m.edges.copy_(2 * torch.eye(2).to_sparse()), "buffer 'edges'"),
    "non-persistent": (lambda m: m.cache.add_(1), "non-persistent buffer 'cache'"),
    "new": (lambda m: setattr(m, "late", torch.ones(2)), "buffer 'late'"),
    "filled once": (lambda m: m.cache.fill_(1), None),
    "growing cache": (lambda m: setattr(m, "cache", torch.ones(len(m.cache) + 1)), None),
    "cast": (lambda m: m.bfloat16(), None),
}


@pytest.mark.parametrize("change", CHANGES)
def test_state_that_would_be_lost_is_named_once(notices: Notices, change: str) -> None:
    model, (apply, named) = Stateful(), CHANGES[change]
    kept = KeptState(model, ALONE, (), Ema())
    for _ in range(3):
        apply(model)
        assert kept.take() == {}
    assert [f"model's {named} changes" in message for message in notices.problems] == [True] * bool(
        named
    )
