"""A program's batch normalisation gets statistics that fit the merged weights."""

import copy
import pickle
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from test_several_models import BOTH, DILOCO, assert_same, at_two_sites, descend, layer, saved
from torch import Tensor, nn
from torch.optim.swa_utils import update_bn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from gossamer.program.engine.evaluation import evaluation_mode
from gossamer.program.ranks.site import ALONE
from gossamer.program.state import batch_norm
from gossamer.program.state.batch_norm import RecentBatches
from gossamer.report.exporting import export_run

Forward = Callable[[Tensor], object]


def network() -> nn.Sequential:
    inner = nn.Sequential(layer(1), nn.BatchNorm1d(3))
    return nn.Sequential(layer(0), nn.BatchNorm1d(3), nn.Tanh(), inner)


def batch(seed: int) -> Tensor:
    return torch.randn(8, 3, generator=torch.Generator().manual_seed(seed)) + seed % 5


def statistics_of(model: nn.Module) -> Tensor:
    return torch.cat([own for name, own in model.named_buffers() if "running" in name])


def fitted(model: nn.Module, seeds: range | list[int]) -> Tensor:
    """Return PyTorch's statistics for a model's weights."""
    fresh = network()
    fresh.load_state_dict(model.state_dict())
    update_bn(map(batch, seeds), fresh)
    return statistics_of(fresh)


def record(called: nn.Module, forward: Forward, steps: int, last: int) -> RecentBatches:
    batches = RecentBatches(called, ALONE)
    for step in range(1, steps + 1):
        forward(batch(step))
        batches.after_step(step, last - step)
    return batches


def renewed(batches: RecentBatches, model: Any) -> Tensor | None:
    """Move the weights as a merge does, and return the new statistics; the model keeps its own."""
    model[0].weight.data.mul_(3)
    before = copy.deepcopy(model.state_dict())
    with evaluation_mode(model), batches.renewed() as statistics:
        found = statistics_of(model) if statistics else None
    assert_same(model.state_dict(), before)
    return found


def test_the_last_32_batches_give_pytorchs_statistics() -> None:
    model = network()
    batches = record(model, model, steps=100, last=100)
    assert_close(renewed(batches, model), fitted(model, range(69, 101)))


def test_a_run_that_ends_early_has_batches_of_its_latest_part() -> None:
    model, seen = network(), []
    batches = record(model, model, steps=300, last=10_000)
    model.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0]))
    found = renewed(batches, model)
    seeds = [seed for seed in range(301) for inputs in seen if inputs.equal(batch(seed))]
    assert len(seeds) == 32 and min(seeds) > 50 and max(seeds) > 285
    assert_close(found, fitted(model, seeds))


class Holder(nn.Module):
    """Its own `forward` is never called, as with a LightningModule."""

    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net


@pytest.mark.parametrize("way", ["part", "checkpointed", "validated", "overwritten"])
def test_only_the_outermost_passes_of_training_count(way: str) -> None:
    def forward(inputs: Tensor) -> None:
        if way == "checkpointed":
            checkpoint(model, inputs, use_reentrant=False).sum().backward()
        else:
            model(inputs)
        if way == "validated":
            with evaluation_mode(model):
                model(inputs + 100)
        if way == "overwritten":
            inputs.zero_()

    model = network()
    batches = record(Holder(model) if way == "part" else model, forward, steps=5, last=5)
    assert_close(renewed(batches, model), fitted(model, range(2, 6)))


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*torch.jit.script_method")  # an import of the compiler
@pytest.mark.parametrize("way", ["given", "hidden", "in place"])
def test_a_compiled_model_is_not_compiled_again(way: str) -> None:
    def backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph)
        return graph

    class Own(nn.Sequential):  # PyTorch compiles none of its own classes in place
        def forward(self, inputs: Tensor) -> Tensor:
            return super().forward(inputs)

    torch.compiler.reset()
    model, graphs = Own(*network()), list[Any]()
    compiled: Any = model
    if way == "in place":
        model.compile(backend=backend, fullgraph=True)
    else:
        compiled = torch.compile(model, backend=backend, fullgraph=True)
    found = renewed(record(compiled if way == "given" else model, compiled, 5, 5), model)
    assert len(graphs) == 1
    assert_close(found, fitted(model, range(2, 6)))


def test_frozen_statistics_stay() -> None:
    model: Any = network()
    model[3].eval()
    found = renewed(record(model, model, steps=5, last=5), model)
    assert found is not None and found[6:].tolist() == [0, 0, 0, 1, 1, 1]
    assert_close(found[:6], fitted(model, range(2, 6))[:6])


def test_the_batches_keep_to_their_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_norm, "_BYTES_MAX", 3 * batch(0).nbytes)
    model = network()
    batches = record(model, model, steps=9, last=9)
    assert_close(renewed(batches, model), fitted(model, range(7, 10)))


def test_direct_calls_of_forward_count_from_the_second_recorded_step() -> None:
    class Direct(nn.Sequential):
        pass

    model = Direct(*network())
    batches = record(model, lambda inputs: model.forward(inputs), steps=6, last=6)  # noqa: PLW0108
    assert_close(renewed(batches, model), fitted(model, range(3, 7)))
    assert not batches.misses_layers


def test_a_layer_that_the_loop_calls_itself_is_known_to_be_missed() -> None:
    model = network()
    batches = record(model, lambda inputs: model[3](model[1](inputs)), steps=3, last=3)
    assert batches.misses_layers


class Graph:
    """A batch of a class of its own, which refers to a part of the model."""

    def __init__(self, inputs: Tensor, owner: nn.Module) -> None:
        self.parts = {"nodes": inputs * torch.ones(1, requires_grad=True)}
        self.edges = torch.eye(len(inputs)).to_sparse()
        self.owner = owner


class OfGraphs(nn.Sequential):
    def forward(self, graph: Graph) -> Tensor:
        assert graph.owner is self[0]
        return super().forward(graph.edges @ graph.parts.pop("nodes"))


def test_batches_may_be_objects_that_the_pass_changes() -> None:
    model = OfGraphs(*network())
    batches = record(model, lambda inputs: model(Graph(inputs, model[0])), steps=5, last=5)
    for _ in range(2):
        assert_close(renewed(batches, model), fitted(model, range(2, 6)))


def test_a_pass_that_works_only_in_training_is_repeated_without_dropout_or_a_trace() -> None:
    class Picky(nn.Sequential):
        def forward(self, inputs: Tensor) -> Tensor:
            assert self.training
            self.calls.add_(1)
            return super().forward(self[-1](inputs))

    model = Picky(*network(), nn.Dropout())
    model.calls = nn.Buffer(torch.zeros(1))
    found = renewed(record(model, model, steps=5, last=5), model)
    assert_close(found, fitted(nn.Sequential(*list(model)[:-1]), range(2, 6)))


def test_a_pass_that_takes_derivatives_is_repeated_and_leaves_no_gradients() -> None:
    class Forces(nn.Sequential):
        def forward(self, positions: Tensor) -> Tensor:
            energy = super().forward(positions).square().sum()
            energy.backward(retain_graph=True)
            return torch.autograd.grad(energy, positions)[0]

    model = Forces(*network())
    batches = record(model, lambda inputs: model(inputs.requires_grad_()), steps=5, last=5)
    gradients = [copy.deepcopy(weight.grad) for weight in model.parameters()]
    assert_close(renewed(batches, model), fitted(model, range(2, 6)))
    assert_same([weight.grad for weight in model.parameters()], gradients)


@pytest.mark.parametrize("flaw", ["object", "error"])
def test_passes_that_cannot_be_repeated_leave_the_statistics(flaw: str) -> None:
    class Picky(nn.Sequential):
        def forward(self, inputs: Tensor, more: object = None) -> Tensor:
            outputs = super().forward(inputs)
            assert self[0].weight.abs().max() < 2 * largest
            return outputs

    model, more = Picky(*network()), threading.Lock() if flaw == "object" else None
    largest = model[0].weight.abs().max()  # the pass fails with the merged weights
    batches = record(model, lambda inputs: model(inputs, more=more), steps=5, last=5)
    assert renewed(batches, model) is None and batches.is_needed


def test_a_copy_of_the_model_records_nothing_and_needs_no_gossamer() -> None:
    model = network()
    batches = record(model, model, steps=3, last=4)
    assert b"gossamer" not in pickle.dumps(model)
    assert_same(copy.deepcopy(model)(batch(9)), network()(batch(9)))
    batches.after_step(4, 0)
    assert_close(renewed(batches, model), fitted(model, range(2, 4)))
    batches.close()
    assert not any(own._forward_hooks or own._forward_pre_hooks for own in model.modules())


def train(join: Callable[..., Any], worker: int) -> tuple[nn.Module, list[Tensor]]:
    """Train on one batch for each site; return the model, and the errors that `evaluate=` saw."""

    def evaluate(model: nn.Module) -> float:
        errors.append((statistics_of(model) - fitted(model, [worker])).abs().max())
        return 1.0

    model, errors = network(), list[Tensor]()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with join(model=model, optimizer=optimizer, evaluate=evaluate) as run:
        while not run.over:
            descend(optimizer, model(batch(worker)) - batch(7))
            run.step(1.0)
    return model, errors


@pytest.mark.extended
@BOTH
def test_the_final_model_has_the_mean_of_the_sites_fitted_statistics(
    method: Any, tmp_path: Path, notices: Any
) -> None:
    (first, errors), (second, _) = at_two_sites(tmp_path, method, train)
    assert_close(statistics_of(first), fitted(first, [0, 1]))
    assert errors and max(errors) < 1e-5
    assert first[1].num_batches_tracked == 12
    assert_same(second.state_dict(), first.state_dict())
    assert_same(saved(tmp_path / "worker-000/model"), dict(first.state_dict()))
    assert "stale_statistics" not in notices.codes


@pytest.mark.extended
def test_all_ranks_of_a_site_get_them(tmp_path: Path) -> None:
    first, *others = (model for model, _ in at_two_sites(tmp_path, DILOCO, train, ranks=2))
    assert_close(statistics_of(first), fitted(first, [0, 1]))
    for model in others:
        assert_same(model.state_dict(), first.state_dict())


@pytest.mark.extended
def test_without_batches_the_sites_and_an_export_say_what_to_do(
    tmp_path: Path, notices: Any
) -> None:
    def program(join: Callable[..., Any], worker: int) -> None:
        model = nn.Sequential(layer(0), nn.BatchNorm1d(3))
        with join(model=model) as run:
            while not run.over:
                model[1](model[0](batch(worker)))  # which is no pass of a module
                run.step(1.0)

    at_two_sites(tmp_path, DILOCO, program)
    assert ["update_bn" in text for text in notices.texts("stale_statistics")] == [True, True]
    assert "update_bn" in str(export_run(tmp_path, tmp_path / "out", which=2).note)
