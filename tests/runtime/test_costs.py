"""What a round and a joiner cost: memory, passes that would hold up the network, and bytes."""

import traceback
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from gossamer.comm.all_reduce.segments import num_segments
from gossamer.comm.codec.logarithm import log_decoded, log_encoded
from gossamer.comm.collectives import all_reduce_mean, average_survivors
from gossamer.comm.context import Context, MethodState, Round
from gossamer.comm.manifest import PART_VALUES, Item, Writing, parts_of, round_as_sent_
from gossamer.comm.state import shared_tensors
from gossamer.errors import EncodingError
from gossamer.methods import METHODS, DiLoCo, Method, build_method
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.boundaries import Boundaries
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.network.messages import SimMessages
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.sim.worker import SimWorker
from gossamer.sim.world import Simulation
from gossamer.training.engine import Engine
from gossamer.training.settings import Training
from harnesses.simulated_workers import run_workers
from harnesses.toy_tasks import TinyMLP


def tensors_in(*values: Any) -> list[Tensor]:
    """Those among arguments or results, and in their lists."""
    lists = [value if isinstance(value, list | tuple) else [value] for value in values]
    return [value for group in lists for value in group if isinstance(value, Tensor)]


class LiveBytes(TorchDispatchMode):
    """The most bytes of tensors that were made in it and lived at the same time."""

    def __init__(self) -> None:
        super().__init__()
        self.now = self.peak = 0
        self._views: Counter[int] = Counter()  # by memory

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        given = {
            t.untyped_storage().data_ptr() for t in tensors_in(*args, *(kwargs or {}).values())
        }
        for tensor in tensors_in(result):
            memory = tensor.untyped_storage()
            place, num_bytes = memory.data_ptr(), memory.nbytes()
            if place in given and not self._views[place]:
                continue  # was there before
            if not self._views[place]:
                self.now += num_bytes
                self.peak = max(self.peak, self.now)
            self._views[place] += 1
            weakref.finalize(tensor, self._gone, place, num_bytes)
        return result

    def _gone(self, place: int, num_bytes: int) -> None:
        self._views[place] -= 1
        if not self._views[place]:
            self.now -= num_bytes


@pytest.mark.parametrize(("kind", "most"), [("again", 0.6), ("copy", 1.6), ("survivors", 0.8)])
def test_an_average_takes_little_memory_beside_the_vector(
    kind: str, most: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both workers together, in vectors; what is on its way is a segment or two of each."""
    monkeypatch.setattr(
        "gossamer.comm.all_reduce.segments.PAIR_VALUES_MIN", 1 << 15
    )  # as if it were long
    values = torch.randn(2, 1 << 18, generator=torch.Generator().manual_seed(0))
    before = values.clone()

    async def work(ctx: Context, round_: Round) -> None:
        mine = values[ctx.worker]
        tag, workers = round_.tag("x"), round_.members.workers
        again = partial(mine.copy_, before[ctx.worker]) if kind == "again" else None
        if kind == "survivors":
            await average_survivors(ctx, round_, "x", mine)
        else:
            await all_reduce_mean(ctx, tag, workers, mine, again=again)

    with LiveBytes() as live:
        run_workers(2, work)
    assert torch.equal(values[0], values[1])
    assert live.peak < 2 * most * values[0].nbytes


def test_only_very_long_vectors_have_more_segments() -> None:
    assert [num_segments(size, 2) for size in (0, 1023, 5000, 10**5, 3 * 10**7)] == [1, 1, 4, 8, 8]
    assert [num_segments(10**8, workers) for workers in (2, 4, 16, 100)] == [23, 16, 4, 1]


# ------------------------------------------------------------------- what holds up the network


def place_in_package() -> str:
    """The innermost line of the package that is running."""
    frames = [frame for frame in traceback.extract_stack() if "/gossamer/" in frame.filename]
    return f"{frames[-1].filename.partition('/gossamer/')[2]}:{frames[-1].lineno}"


class LongPasses(TorchDispatchMode):
    """Operations on whole vectors of a model, where a process sends and receives nothing."""

    def __init__(self, length: int) -> None:
        super().__init__()
        self.length, self.allowed = length, 0
        self.found: list[str] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_long = any(tensor.numel() >= self.length for tensor in tensors_in(*args))
        aliases = [r.alias_info for r in func._schema.returns if r.alias_info is not None]
        is_view = any(not alias.is_write for alias in aliases)
        if is_long and not self.allowed and not is_view and "empty" not in str(func):
            self.found.append(f"{func} at {place_in_package()}")
        return func(*args, **(kwargs or {}))

    @contextmanager
    def allow(self) -> Iterator[None]:
        self.allowed += 1
        try:
            yield
        finally:
            self.allowed -= 1

    def allowing(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            with self.allow():
                return function(*args, **kwargs)

        return wrapped

    def forbidding(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            self.allowed -= 1
            try:
                return function(*args, **kwargs)
            finally:
                self.allowed += 1

        return wrapped


JOINABLE = [
    ("diloco", {}), ("diloco", {"codec": "bf16", "error_feedback": True}), ("local_sgd", {}),
    ("GlobalM1S", {}), ("LocalM1M2", {}), ("LocalM1M2", {"codec": "bf16"}),
    ("GlobalM1LocalM2", {"mix2_subset": ["0.*"]}),
    ("gasloc", {}), ("gasloc", {"codec": "bf16"}), ("gasloc_accelerated", {}),
    ("streaming_diloco", {"fragments": 2}), ("slowmo", {}), ("noloco", {}), ("eager_diloco", {}),
    ("sparseloco", {}), ("sparseloco-overlapped", {}),
]  # fmt: skip


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "settings"), JOINABLE, ids=["-".join([name, *given]) for name, given in JOINABLE]
)
def test_no_round_passes_over_the_model_in_the_networks_thread(
    monkeypatch: pytest.MonkeyPatch, name: str, settings: dict[str, Any]
) -> None:
    """Only `Context.compute` does, which has a thread of its own between machines."""
    method, task = build_method(name, {"inner_steps": 4, **settings}), TinyMLP(num_hidden=400)
    length = sum(parameter.numel() for parameter in task.build().parameters())
    passes = LongPasses(length // 3)  # a chunk of an average is shorter, a fragment is not

    async def compute(self: WorkerContext, work: Any, *args: Any, **kwargs: Any) -> Any:
        with passes.allow():
            return work(*args, **kwargs)

    monkeypatch.setattr(WorkerContext, "compute", compute)
    for place, function in [  # of the simulated world, or training
        (Engine, "train"), (SimMessages, "_arrive"), (SimMessages, "send"), (type(method), "init"),
        (Boundaries, "_measure"), (Boundaries, "before_write"), (Boundaries, "after_train"),
    ]:  # fmt: skip
        monkeypatch.setattr(place, function, passes.allowing(getattr(place, function)))
    monkeypatch.setattr(Simulation, "run", passes.forbidding(Simulation.run))
    with passes, passes.allow():
        simulate(method=method, task=task, workers=4, rounds=2, measure=Measure(every=0))
    assert passes.found == []


# ------------------------------------------------------------------------------------ joiners


@pytest.mark.extended
def test_state_that_is_said_to_equal_the_parameters_does(monkeypatch: pytest.MonkeyPatch) -> None:
    """And no other does, or it would be sent twice, but for one that need not."""
    boundary = SimWorker._boundary
    seen: dict[str, list[bool]] = {}

    async def watched(self: SimWorker, ctx: WorkerContext, state: MethodState) -> None:
        for name, tensor in shared_tensors(state).items():
            if tensor.shape == self._replica.parameters.shape:
                key = f"{type(state).__qualname__}.{name}"
                seen.setdefault(key, []).append(torch.equal(tensor, self._replica.parameters))
                says[key] = name in state.equals_parameters
        await boundary(self, ctx, state)

    says: dict[str, bool] = {}
    monkeypatch.setattr(SimWorker, "_boundary", watched)
    for name in METHODS:
        method = build_method(name, {"inner_steps": 2})
        workers = 6 if name == "a2cid2" else 3  # with three, only rounding moves its companion
        simulate(method=method, task=TinyMLP(), workers=workers, rounds=3, measure=Measure(every=0))
    # A worker that its server does not answer in time goes on from elsewhere.
    says["AsyncWorkerState.anchor"] = True
    assert {key: all(equal) for key, equal in seen.items()} == says


def with_joiner(
    method: Method, away: float = 3.0, parameters: int | None = None
) -> SimulationResult:
    """A round takes a second and the network's time."""
    step_time = 1 / method.inner_steps
    return simulate(
        method=method, task=TinyMLP(num_hidden=100), workers=3, rounds=12,
        training=Training(learning_rate=0.01), measure=Measure(every=0),
        timing=Timing(step_time=step_time, parameters=parameters),
        faults=Faults(crashes=[CrashAt(worker=2, start=away, return_after=away)]),
    )  # fmt: skip


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize(
    ("name", "settings", "most"),
    [("diloco", {}, 3), ("diloco", {"codec": "bf16"}, 1.5), ("LocalM1M2", {}, 3),
     ("LocalM1M2", {"codec": "bf16"}, 3), ("gasloc", {}, 3), ("gasloc", {"codec": "bf16"}, 3)],
)  # fmt: skip
@pytest.mark.parametrize("parameters", [None, 10**9])
def test_a_joiner_receives_at_most_three_times_the_parameters(
    name: str, settings: dict[str, Any], most: float, parameters: int | None
) -> None:
    """Charged with the bytes of the model that is simulated, moments as well."""
    method = build_method(name, {"inner_steps": 2, **settings})
    result = with_joiner(method, 13.0 if parameters else 3.0, parameters)
    (joined,) = [event for event in result.history if event["kind"] == "joined"]
    assert joined["worker"] == 2
    size = 4 * (parameters or result.parameters.shape[1])
    received = result.summary["bytes_by_kind"]["join"] - 3000  # header, counters and digest
    assert most * size - 3000 <= received <= most * size * 1.003


@pytest.mark.extended
@pytest.mark.parametrize("codec", ["none", "bf16", "int4"])
def test_a_joiner_of_diloco_goes_on_with_the_same_bits(codec: str) -> None:
    parameters = with_joiner(DiLoCo(inner_steps=2, codec=codec)).parameters
    assert torch.equal(parameters[0], parameters[2])


def test_diloco_rounds_once_for_a_joiner_and_never_without_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls: list[Writing] = []
    monkeypatch.setattr("gossamer.comm.outer_step.round_as_sent_", lambda _, how: calls.append(how))
    method = DiLoCo(inner_steps=2, codec="bf16")
    with_joiner(method, away=8.0)  # it is lost, and back after the end
    assert calls == []
    parameters = with_joiner(method).parameters
    assert Counter(calls) == {"fp24": 3, "bf16": 3}
    assert not torch.equal(parameters[0], parameters[2])  # so the rounding is needed


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_three_bytes_keep_sixteen_binary_digits(dtype: torch.dtype) -> None:
    values = torch.logspace(-20, 20, 5001, dtype=dtype) * (torch.arange(5001) % 3 - 1)
    (part,) = parts_of([Item.of("parameters", values, {"parameters": "fp24"})], 5001)
    payload, came, own = part.of({"parameters": values}), torch.empty_like(values), values.clone()
    assert part.is_like(payload) and payload.nbytes == 3 * 5001
    part.put(payload, {"parameters": came})
    torch.testing.assert_close(came, values, rtol=2**-16 + 2**-24, atol=0)
    for _ in range(2):
        round_as_sent_(own, "fp24")
        assert torch.equal(own, came)
    with pytest.raises(EncodingError, match="not finite"):
        part.put(torch.full_like(payload, 255), {"parameters": came})


@pytest.mark.parametrize("writing", ["bf16", "log8"])
def test_parts_hold_every_value_once_and_round_only_running_means(
    monkeypatch: pytest.MonkeyPatch, writing: Writing
) -> None:
    """The second moments are as small as they may be, and none of them becomes 0."""
    assert PART_VALUES > 10
    monkeypatch.setattr("gossamer.comm.manifest.PART_VALUES", 10)
    named = {
        "parameters": torch.randn(25), "counters": torch.arange(3), "buffers": torch.empty(0),
        "moments.0.exp_avg": torch.randn(4, 3).t(), "moments.0.step": torch.tensor(7.1),
        "moments.1:0.exp_avg_sq": torch.rand(13) * 1e-12, "moments.0.master": torch.randn(12),
    }  # fmt: skip
    items = [Item.of(name, tensor, {"moments.*": writing}) for name, tensor in named.items()]
    assert [Item.from_json(item.to_json()) for item in items] == items
    places = {name: torch.zeros(tensor.shape) for name, tensor in named.items()}
    places["counters"] = torch.zeros(3, dtype=torch.int64)
    parts = parts_of(items, 25)
    for part in parts:
        payload = part.of(named)
        assert part.is_like(payload) and payload.numel() <= 10 + 4 * len(part.slices)
        part.put(payload, places)
    for name, tensor in named.items():
        if name.rpartition(".")[2] in ("exp_avg", "exp_avg_sq"):
            tolerance = 2**-8 if writing == "bf16" else 2 ** (1 / 8) - 1
            torch.testing.assert_close(places[name], tensor, rtol=tolerance + 1e-6, atol=0)
        else:
            assert torch.equal(places[name], tensor), name


def test_a_running_mean_in_one_byte_keeps_sizes_signs_and_zeros() -> None:
    sizes = torch.logspace(-12, 3, 2000)
    values = torch.cat([sizes, -sizes, torch.zeros(3)])
    out = torch.full_like(values, float("nan"))
    log_decoded(log_encoded(values), out)
    assert torch.equal(out.sign(), values.sign())
    large = values.abs() > 1e3 * 2**-31
    torch.testing.assert_close(out[large], values[large], rtol=2 ** (1 / 8) - 1 + 1e-5, atol=0)
    for nothing in (torch.zeros(5), torch.empty(0)):
        log_decoded(log_encoded(nothing), result := torch.ones_like(nothing))
        assert torch.equal(result, nothing)
    for spoilt in (float("nan"), float("inf")):
        with pytest.raises(EncodingError, match="not finite"):
            log_decoded(log_encoded(torch.tensor([1.0, spoilt])), torch.empty(2))
