"""Devices, precision, batches in parts, optimizers of every kind, and the memory of a run."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.recipe.loading import build_recipe, dump_recipe, load_recipe
from gossamer.runtime import memory
from gossamer.runtime.memory import activation_bytes, plan_memory
from gossamer.sim.listener import NullListener
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.text import TextTask
from gossamer.training import devices
from gossamer.training.batches import cut, each_tensor, moved
from gossamer.training.devices import auto_note, device_thread, find_device
from gossamer.training.engine import Engine
from gossamer.training.optimizers.inner import hidden_matrices
from gossamer.training.settings import Training
from harnesses.tiers import tier_of
from harnesses.toy_tasks import Quadratic, TinyMLP

TESTS = Path(__file__).parents[1]


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("file", ["on_toy_device.py", "on_two_toy_devices.py"])
def test_everything_that_trains_on_another_device(file: str, pytestconfig: pytest.Config) -> None:
    """In a process of its own, as a device cannot be taken back."""
    command = [
        sys.executable,
        TESTS / "toy_device.py",
        Path(__file__).with_name(file),
        "--tier=full" if tier_of(pytestconfig) == "full" else "--tier=ci",
    ]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ, check=False)
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr


def run(task: Any = None, **training: Any) -> SimulationResult:
    return simulate(
        method=gm.DiLoCo(inner_steps=4), task=task or TinyMLP(), workers=2, rounds=3,
        training=Training(**training),
    )  # fmt: skip


# --------------------------------------------------------------------------------------- a device


def test_a_device_that_is_not_there_is_refused_in_one_line() -> None:
    with pytest.raises(ConfigError, match=r"^train.device: 'xpu' cannot be used on this") as caught:
        run(device="xpu")
    assert "\n" not in str(caught.value)
    with pytest.raises(ConfigError, match=r"^device: 'gpu' .*device.*allowed: \"auto\", "):
        Training(device="gpu")


def test_auto_is_the_cpu_where_there_is_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert find_device("auto") == torch.device("cpu")


def test_auto_names_the_gpu_that_it_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    assert auto_note("cuda") is None
    assert auto_note("auto") == 'cpu (PyTorch finds no GPU), as train.device is "auto"'
    monkeypatch.setattr(devices, "find_device", lambda name: torch.device("cuda", 1))
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "NVIDIA L4")
    assert auto_note("auto") == 'cuda:1 (NVIDIA L4), as train.device is "auto"'


@pytest.mark.matrix
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("size", [1, 6, 7, 8])
def test_each_replica_is_aligned_for_compiled_code(size: int, dtype: torch.dtype) -> None:
    task = Quadratic(num_workers=3, num_parameters=size, dtype=dtype)
    rows, replicas = Engine(task, Training(), seed=0, total_steps=1, real=True).new_replicas(3)
    assert rows.shape == (3, size)
    assert [replica.parameters.data_ptr() % 16 for replica in replicas] == [0, 0, 0]
    assert run(task).parameters.is_contiguous()


def test_a_thread_has_the_default_device_of_the_one_that_makes_it() -> None:
    """A task that relies on its default device then trains in a worker as in a simulation."""
    with torch.device("meta"):
        thread = device_thread(torch.device("cpu"), "training")
    with thread:
        assert thread.submit(torch.zeros, 1).result().is_meta


def test_what_belongs_to_a_machine_is_not_compared() -> None:
    plain = Training(device="cpu").identity()
    assert plain == Training(device="cuda:1", compile=True).identity()
    assert plain != Training(precision="bf16").identity() != Training(accumulate=2).identity()


class Point(NamedTuple):
    x: Tensor
    name: str


@dataclass(frozen=True)
class Sample:
    points: tuple[Point, ...]
    weight: float = 1.0


class Bag:
    def __init__(self, place: str) -> None:
        self.place = place

    def to(self, device: torch.device) -> Bag:
        return Bag(device.type)


def test_batches_of_any_form_are_moved_and_cut() -> None:
    x = torch.arange(7.0)
    batch = {"a": [x, 3], "b": Sample((Point(x + 7, "p"),)), "c": torch.tensor(5.0)}
    there = moved({**batch, "bag": Bag("cpu")}, torch.device("meta"))
    assert there.pop("bag").place == "meta"
    assert all(tensor.is_meta for tensor in each_tensor(there))
    assert there["b"].points[0].name == "p"
    assert [tensor.is_meta for tensor in each_tensor(batch)] == [False] * 3
    parts = cut(batch, 3)
    assert torch.cat([part["b"].points[0].x for part, _ in parts]).equal(x + 7)
    assert [share for _, share in parts] == [2 / 7, 2 / 7, 3 / 7]
    assert all(part["c"] is batch["c"] and part["a"][1] == 3 for part, _ in parts)
    with pytest.raises(ConfigError, match=r"into 8 parts: .* tensors of one length.*; got 7"):
        cut(batch, 8)


# ------------------------------------------------------------------------------------- inner steps


def test_a_batch_in_parts_is_the_batch() -> None:
    whole = run(TinyMLP(dtype=torch.float64))
    parts = run(TinyMLP(dtype=torch.float64), accumulate=5)  # of 16 samples
    assert torch.allclose(whole.parameters, parts.parameters, rtol=0, atol=1e-12)
    assert not torch.equal(whole.parameters, parts.parameters)


def test_a_batch_that_is_no_mean_over_its_parts_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"^train.accumulate: Quadratic's loss on a batch, "):
        run(Quadratic(num_workers=2), accumulate=2)

    class Sum(TinyMLP):
        def loss(self, model: nn.Module, batch: Any) -> Tensor:
            return super().loss(model, batch) * len(batch[0])

    with pytest.raises(ConfigError, match=r"is not the mean of those on its parts"):
        run(Sum(), accumulate=2)


def test_bf16_rounds_passes_and_not_parameters() -> None:
    exact, rounded = run(), run(precision="bf16")
    assert rounded.parameters.dtype is torch.float32
    difference = float((exact.parameters - rounded.parameters).abs().max())
    assert 0 < difference < 0.05
    assert rounded.summary["eval_loss"] == pytest.approx(exact.summary["eval_loss"], rel=0.02)


@pytest.mark.extended
def test_a_compiled_model_follows_its_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    """One module stands for all of them; with the compiler's code in Python, as C++ takes long."""
    compiled = nn.Module.compile
    monkeypatch.setattr(nn.Module, "compile", lambda self: compiled(self, backend="aot_eager"))
    plain, fast = run(), run(compile=True)
    assert torch.allclose(plain.parameters, fast.parameters, atol=1e-6)
    monkeypatch.setenv("CXX", "no-such-compiler")
    with pytest.raises(ConfigError, match=r"^train.compile: .* there is no 'no-such-compiler'"):
        run(compile=True)


def test_a_run_that_begins_anew_has_the_first_weights() -> None:
    engine = Engine(TinyMLP(), Training(), seed=0, total_steps=10, real=True)
    _, (trained, waiting) = engine.new_replicas(2)
    engine.train(trained, 3)
    assert torch.equal(engine.new_replicas(1)[1][0].parameters, waiting.parameters)


# -------------------------------------------------------------------------------------- optimizers


def test_muon_is_for_matrices_of_hidden_layers() -> None:
    """A step is an orthogonal matrix, scaled to the size of AdamW's; all else is AdamW's."""
    task = TextTask(
        model="llama-nano", batch_size=2, sequence_length=16, eval_sequences=2, probe_sequences=1
    )
    task.prepare(num_workers=1, seed=0, num_steps=1)
    moves = {}
    for name in ("muon", "adamw"):
        training = Training(optimizer=name, weight_decay=0.0, learning_rate=0.1)
        engine = Engine(task, training, seed=0, total_steps=1, real=True)
        _, (replica,) = engine.new_replicas(1)
        before = replica.parameters.clone()
        engine.train(replica, 1)
        moves[name] = engine.layout.views(replica.parameters - before)
    hidden = hidden_matrices(task.build())
    assert "layers.0.attention.query.weight" in hidden
    assert not hidden & {"embedding.weight", "head.weight", "norm.weight"}
    for name, move in moves["muon"].items():
        if name in hidden:
            values = torch.linalg.svdvals(move) / (0.1 * 0.2 * max(move.shape) ** 0.5)
            assert 0.6 < float(values[7]) <= float(values[0]) < 1.4, name
        else:
            assert torch.equal(move, moves["adamw"][name]), name


OWN = """
import torch

class Halving(torch.optim.Optimizer):
    '''Moves by the gradient's sign, by half as much each time; keeps plain numbers.'''

    def __init__(self, groups, lr, {more}):
        super().__init__(groups, {{"lr": lr, {defaults}}})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                assert parameter.shape in ((16, 6), (16,), (4, 16), (4,)), parameter.shape
                state = self.state[parameter]
                state["size"] = state.get("size", 2.0) / 2
                parameter.sub_(parameter.grad.sign(), alpha=group["lr"] * state["size"])
"""


def test_an_optimizer_of_ones_own_drives_a_recipe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])  # or later tests would find this `own.py`
    (tmp_path / "own.py").write_text(OWN.format(more="weight_decay=0.0", defaults="**{}"))
    (tmp_path / "decays.py").write_text(
        OWN.format(more="weight_decay=0.0", defaults='"weight_decay": weight_decay')
    )
    (tmp_path / "needs.py").write_text(OWN.format(more="radius", defaults="**{}"))
    tables = {"method": {"name": "diloco"}, "train": {"optimizer": "decays.py:Halving"}}
    recipe = build_recipe(tables, base=tmp_path)
    assert recipe.train.optimizer == f"{tmp_path / 'decays.py'}:Halving"
    assert recipe.train.identity()["optimizer"] == "Halving"
    (tmp_path / "again.toml").write_text(dump_recipe(recipe))
    assert load_recipe(tmp_path / "again.toml") == recipe
    for name, message in (
        ("own.py:Halving", "has no weight decay, and train.weight_decay would be ignored; set it"),
        ("needs.py:Halving", r"cannot be made as Halving\(groups, lr=...\): .*radius"),
        ("torch.optim:LBFGS", "needs no closure"),
        ("own.py:Havling", "did you mean 'Halving'"),
        ("adam", "'adam' .*optimizer.* did you mean 'adamw'"),
    ):
        with pytest.raises(ConfigError, match=rf"^train.optimizer: .*{message}"):
            build_recipe({**tables, "train": {"optimizer": name}}, base=tmp_path)
    settings = {"schedule": "constant", "learning_rate": 0.5, "clip_norm": 0.0}
    engine = Engine(
        TinyMLP(), Training(optimizer=recipe.train.optimizer, **settings),
        seed=0, total_steps=9, real=True,
    )  # fmt: skip
    _, (first, other) = engine.new_replicas(2)
    before = first.parameters.clone()
    engine.train(first, 2)
    assert first.optimizer is not None
    assert other.optimizer is not None
    assert set((first.parameters - before).abs().round(decimals=4).tolist()) <= {0.25, 0.75}
    other.optimizer.load_state_tensors(first.optimizer.state_tensors())
    other.steps_completed = 2
    before = other.parameters.clone()
    engine.train(other, 1)  # the third step
    assert set((other.parameters - before).abs().round(decimals=4).tolist()) == {0.125}


# ------------------------------------------------------------------------------------------ memory


def test_a_run_that_does_not_fit_is_refused_and_a_large_one_is_told_of(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    told: list[str] = []

    class Hears(NullListener):
        def on_event(self, kind: str, fields: dict[str, Any]) -> None:
            told.extend([fields["message"]] if kind == "memory" else [])

    options: dict[str, Any] = {"method": gm.DiLoCo(inner_steps=2), "task": TinyMLP(), "rounds": 1}
    simulate(workers=3, listener=Hears(), **options)
    assert told == []
    monkeypatch.setattr(memory, "LARGE_BYTES", 1000)
    monkeypatch.setattr(memory, "free_host_bytes", lambda: 16_000)
    simulate(workers=3, listener=Hears(), **options)
    (line,) = told  # 180 parameters
    assert line.startswith("memory for 3 replicas of 180 parameters: host memory: 17.")
    sizes = ("16 kB free", "parameters 2.16 kB", "optimizer state 4.32 kB", "gradient 720 B")
    assert all(size in line for size in sizes) and "method's state" in line
    assert "activations about " in line
    with pytest.raises(ConfigError, match=r"^host memory has 16 kB free, and 5 replicas of 180 pa"):
        simulate(workers=5, **options)


def test_the_plan_for_a_model_is_what_its_tensors_take() -> None:
    task, training = TextTask(batch_size=4, sequence_length=32), Training()
    task.prepare(num_workers=2, seed=0, num_steps=1)
    engine = Engine(task, training, seed=0, total_steps=1, real=True)
    rows, (replica, _) = engine.new_replicas(2)
    saved: dict[int, int] = {}

    def keep(tensor: Tensor) -> Tensor:
        saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        engine.train(replica, 1)
    state = gm.DiLoCo().init(replica)
    plan = plan_memory(
        engine.layout, training, engine.device, method=gm.DiLoCo(), num_replicas=2
    )  # fmt: skip
    assert replica.optimizer is not None
    moments = sum(t.nbytes for t in replica.optimizer.state_tensors().values() if t.numel() > 1)
    method = sum(v.nbytes for v in vars(state).values() if isinstance(v, Tensor))
    assert list(plan.needs[0].sure.values()) == [
        rows.nbytes, 0, 2 * moments, engine.scratch().nbytes, 2 * method,
    ]  # fmt: skip
    measured = sum(size for place, size in saved.items() if place != rows.data_ptr())
    assert activation_bytes(task, training) == pytest.approx(measured, rel=0.3)


COLLECTING = """
import faulthandler, gc, torch
from gossamer.training.devices import Generators
generators = Generators(torch.device("cpu"))
faulthandler.dump_traceback_later(30, exit=True)
gc.callbacks.append(lambda *_: generators.seed(0))  # as a thread that runs during a collection
for threshold in range(1, 10):
    gc.set_threshold(threshold)
    kept = [generators.states() for _ in range(20)]
gc.callbacks.clear()
faulthandler.cancel_dump_traceback_later()
"""


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_garbage_collection_while_the_random_state_is_read_is_no_deadlock() -> None:
    subprocess.run([sys.executable, "-c", COLLECTING], check=True)
