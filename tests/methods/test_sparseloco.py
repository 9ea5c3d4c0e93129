"""SparseLoCo: its rule against a loop of modules, its identities, its bytes, and faults."""

import copy
import itertools
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from gossamer.comm.codec.chunks import ChunkFormat
from gossamer.comm.context import Context, MethodState, Outgoing, Transfer
from gossamer.errors import ConfigError
from gossamer.methods import DiLoCo, Method, SparseLoCo, build_method
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.toy import PureNoise
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP

SGD = Training(optimizer="sgd", learning_rate=0.1, schedule="constant", clip_norm=0, weight_decay=0)
NOISE = PureNoise(256, dtype=torch.float64)
BOTH_FORMS = pytest.mark.parametrize("overlap", [False, True])


class Regression:
    """Two layers: one with chunks of 64 x 64, and one with a side that 64 does not divide."""

    def __init__(self, freezes_from: int | None = None) -> None:
        self.freezes_from = freezes_from

    def build(self) -> nn.Module:
        model = nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 70)).double()
        generator = torch.Generator().manual_seed(0)
        for parameter in model.parameters():
            nn.init.normal_(parameter, std=0.1, generator=generator)
        return model

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
        generator = torch.Generator().manual_seed(1000 * worker + step)
        return torch.randn(8, 134, generator=generator, dtype=torch.float64), torch.tensor(step)

    def eval_batches(self) -> list[Any]:
        return [self.train_batch(0, 0)]

    def loss(self, model: Any, batch: tuple[Tensor, Tensor]) -> Tensor:
        data, step = batch
        if self.freezes_from is not None:
            model[0].requires_grad_(int(step) < self.freezes_from)
        return (model(data[:, :64]) - data[:, 64:]).square().sum(1).mean() / 10


def run(method: Method, *, workers: int = 3, rounds: int = 4, **more: Any) -> SimulationResult:
    more.setdefault("task", NOISE)
    more.setdefault("training", SGD)
    return simulate(method=method, workers=workers, rounds=rounds, measure=Measure(every=0), **more)


def all_agree(result: SimulationResult) -> bool:
    rows = result.parameters[list(result.workers)]
    return all(torch.equal(row, rows[0]) for row in rows)


def compressed(error: Tensor) -> tuple[Tensor, Tensor]:
    """Return a tensor's message as a dense tensor, and where it has values; chunk by chunk."""
    matrix = error.view(-1, error.shape[-1])
    height, width = (max(d for d in range(1, 65) if side % d == 0) for side in matrix.shape)
    mask = torch.zeros_like(matrix, dtype=torch.bool)
    for top in range(0, matrix.shape[0], height):
        for left in range(0, matrix.shape[1], width):
            chunk = matrix[top : top + height, left : left + width].abs()
            least = chunk.flatten().sort().values[-max(1, round(chunk.numel() * 128 / 4096))]
            mask[top : top + height, left : left + width] = chunk >= least
    values = matrix[mask]
    codes = ((values - values.mean()) / (1.5 * values.std()) + 2).round().clamp(0, 3)
    for code in codes.unique():
        values[codes == code] = values[codes == code].mean()
    message = torch.zeros_like(matrix).masked_scatter(mask, values)
    return message.view_as(error), mask.view_as(error)


def textbook(*, overlap: bool, mean_over: str, workers: int, rounds: int) -> dict[str, Tensor]:
    """Return x after rounds of two steps, with lr = 0.8 and beta = 0.95."""
    task = Regression()
    model = task.build()
    x = copy.deepcopy(model.state_dict())
    zeros = {name: torch.zeros_like(tensor) for name, tensor in x.items()}
    errors, own = ([dict(zeros) for _ in range(workers)] for _ in range(2))
    late = dict(zeros)
    for round_ in range(rounds):
        sums, senders = dict(zeros), dict(zeros)
        for worker in range(workers):
            start = {name: x[name] - own[worker][name] if overlap else x[name] for name in x}
            model.load_state_dict(start)
            inner = torch.optim.SGD(model.parameters(), lr=0.1)
            for step in (2 * round_, 2 * round_ + 1):
                inner.zero_grad()
                task.loss(model, task.train_batch(worker, step)).backward()
                inner.step()
            for name, end in model.state_dict().items():
                own[worker][name] = start[name] - end
                error = 0.95 * errors[worker][name] + own[worker][name]
                message, mask = compressed(error)
                errors[worker][name] = error - message
                sums[name], senders[name] = sums[name] + message, senders[name] + mask
        for name in x:
            mean = sums[name] / (senders[name].clamp(min=1) if mean_over == "senders" else workers)
            x[name] = x[name] - 0.8 * (late[name] if overlap else mean)
            late[name] = mean
    return {name: x[name] - 0.8 * late[name] for name in x} if overlap else x


@pytest.mark.extended
@BOTH_FORMS
@pytest.mark.parametrize("mean_over", ["senders", "workers"])
def test_it_is_the_textbook_loop(overlap: bool, mean_over: Any) -> None:
    method = SparseLoCo(
        inner_steps=2, outer_learning_rate=0.8, overlap=overlap, mean_over=mean_over
    )
    result = run(method, task=Regression(), rounds=5)
    expected = textbook(overlap=overlap, mean_over=mean_over, workers=3, rounds=5)
    worst = max(float((result.averaged[name] - x).abs().max()) for name, x in expected.items())
    print(f"largest difference: {worst:.1e}")
    assert worst < 1e-12
    assert all_agree(result)


@pytest.mark.parametrize("batch_sizes", [None, (1, 2, 4)])
def test_all_values_without_quantisation_are_diloco_without_momentum(batch_sizes: Any) -> None:
    training = SGD.model_copy(update={"batch_sizes": batch_sizes})
    sparse, dense = (
        run(method, task=TinyMLP(dtype=torch.float64), training=training).parameters
        for method in (
            SparseLoCo(inner_steps=2, top_k=4096, quantize=False, outer_learning_rate=0.7),
            DiLoCo(inner_steps=2, outer_momentum=0),
        )
    )
    assert torch.allclose(sparse, dense, rtol=0, atol=1e-13)


def test_for_one_worker_both_rules_are_equal() -> None:
    senders, workers = (
        run(SparseLoCo(inner_steps=2, mean_over=rule), workers=1) for rule in ("senders", "workers")
    )
    assert torch.equal(senders.parameters, workers.parameters)


class Watched(SparseLoCo):
    """SparseLoCo that shows e at the start and the end of each worker's life."""

    async def run(self, ctx: Context, state: MethodState) -> None:
        STARTS.append((ctx.worker, state.rounds_completed, state.residuals["outer"].clone()))
        await super().run(ctx, state)
        ENDS[ctx.worker] = state.residuals["outer"]


STARTS: list[tuple[int, int, Tensor]] = []
ENDS: dict[int, Tensor] = {}


@pytest.mark.matrix
@BOTH_FORMS
@pytest.mark.parametrize("loss", [0.0, 0.1])
def test_without_decay_what_was_sent_and_the_errors_sum_to_all_changes(
    overlap: bool, loss: float
) -> None:
    """Even if messages are lost: nobody counts those, and they stay in their senders' e."""
    method = Watched(inner_steps=1, error_decay=1, mean_over="workers", overlap=overlap)
    sizes: list[int] = []
    with pytest.MonkeyPatch.context() as patch:  # the sum, whatever the number of messages is
        mean = ChunkFormat.subtract_mean

        def summed(self: Any, vector: Tensor, payloads: Any, **given: Any) -> None:
            sizes.append(len(payloads))
            mean(self, vector, payloads, **{**given, "factors": [len(payloads)] * len(payloads)})

        patch.setattr(ChunkFormat, "subtract_mean", summed)
        network = Network(failure_probability=loss, failure_unit="transfer")
        result = run(method, workers=4, rounds=8, network=network)
    steps = itertools.product(range(4), range(8))
    changes = 0.1 * sum(NOISE.train_batch(worker, step) for worker, step in steps)
    sent = next(NOISE.build().parameters()).detach() - result.parameters[0]
    assert torch.allclose(sent + sum(ENDS[w] for w in range(4)), changes, rtol=0, atol=1e-12)
    assert set(sizes) == ({3, 4} if loss else {4})
    assert ("left_out" in result.summary["records"]) == bool(loss)
    assert all_agree(result)


@BOTH_FORMS
def test_a_worker_that_returns_has_no_error_of_its_donor(overlap: bool) -> None:
    STARTS.clear()
    faults = Faults(crashes=(CrashAt(worker=2, start=5.0, return_after=3.0),))
    method = Watched(inner_steps=2, overlap=overlap)
    result = run(method, rounds=10, faults=faults, timing=Timing(step_time=1.0))
    (joined,) = [error for worker, rounds, error in STARTS if worker == 2 and rounds]
    assert not joined.any() and ENDS[0].any()
    assert result.workers == (0, 1, 2) and all_agree(result)


@BOTH_FORMS
def test_a_worker_with_malformed_messages_has_to_leave(
    overlap: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    dispatch = WorkerContext.dispatch

    def spoilt(self: WorkerContext, message: Outgoing) -> Transfer:
        if self.worker == 1 and message.tag.kind == "outer" and message.tag.phase == 0:
            message = replace(message, payload=torch.full_like(message.payload, 255))
        return dispatch(self, message)

    monkeypatch.setattr(WorkerContext, "dispatch", spoilt)
    result = run(SparseLoCo(inner_steps=1, overlap=overlap))
    assert result.workers == (0, 2) and all_agree(result)
    assert "invalid_messages" in result.summary["records"]
    assert result.parameters[0].isfinite().all()


def test_a_diverged_workers_message_is_shortened() -> None:
    class Diverging(PureNoise):
        def train_batch(self, worker: int, step: int) -> Tensor:
            return super().train_batch(worker, step) * (1e6 if worker == 2 else 1)

    task = Diverging(256, dtype=torch.float64)
    sound = float(run(SparseLoCo(inner_steps=1), rounds=1).parameters[0].norm())
    free, bounded = (
        float(run(method, task=task, rounds=1).parameters[0].norm())
        for method in (
            SparseLoCo(inner_steps=1, update_guard=False, norm_ratio_max=bound)
            for bound in (None, 2)
        )
    )
    assert sound < bounded < 2 * sound < free / 1000


def test_a_layer_that_is_frozen_stays() -> None:
    method, task = SparseLoCo(inner_steps=1), Regression(freezes_from=2)
    before, after = (run(method, task=task, rounds=n, workers=2).averaged for n in (2, 4))
    assert torch.equal(before["0.weight"], after["0.weight"])
    assert not torch.equal(before["2.weight"], after["2.weight"])


@BOTH_FORMS
@pytest.mark.parametrize("numerics", ["real", "none"])
def test_a_message_has_14_bits_for_a_32nd_of_the_values(overlap: bool, numerics: str) -> None:
    task = Regression()
    sizes = [parameter.numel() for parameter in task.build().parameters()]
    result = run(SparseLoCo(inner_steps=1, overlap=overlap), task=task, numerics=numerics)
    each = result.ledger.total(sender=0, receiver=1) / 4
    tables = 4 * torch.float64.itemsize * len(sizes)
    bits = 8 * (each - tables) / sum(sizes)
    print(f"{bits:.4f} bits a parameter beside the tables, {8 * each / sum(sizes):.4f} with them")
    assert bits == pytest.approx(0.4375, rel=0.05)


def test_overlap_hides_all_messages_but_the_last() -> None:
    """A billion parameters are 54.7 MB, which take 10 s; a round's training takes 20 s."""
    more = {
        "task": PureNoise(1 << 20),
        "timing": Timing(step_time=20.0, parameters=1e9),
        "network": Network(bandwidth="43.75Mbit/s", latency=0.0),
    }
    waiting, overlapped = (
        run(build_method(name, {"inner_steps": 1}), workers=2, numerics="none", **more)
        for name in ("sparseloco", "sparseloco-overlapped")
    )
    assert waiting.summary["time_s"] == pytest.approx(4 * 30, rel=1e-3)
    assert overlapped.summary["time_s"] == pytest.approx(4 * 20 + 10, rel=1e-3)


@pytest.mark.parametrize("given", [{"codec": "int8"}, {"error_feedback": False}])
def test_another_compression_is_refused(given: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="sparseloco has its own compression"):
        SparseLoCo(**given)
