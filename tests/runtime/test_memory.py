"""The memory estimate of a simulation, against the tensors that are alive at its peak."""

import weakref
from functools import partial, partialmethod
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from gossamer.errors import ConfigError
from gossamer.lab.experiments.single import check_room
from gossamer.methods import build_method
from gossamer.recipe.loading import build_recipe
from gossamer.runtime import memory
from gossamer.runtime.measure import consensus
from gossamer.runtime.memory import MemoryPlan, plan_memory
from gossamer.sim.checkpoint import _unshared
from gossamer.sim.faults.settings import Faults
from gossamer.sim.simulate import simulate
from gossamer.training.layout import ParameterLayout
from gossamer.training.settings import Training

WIDTH = 128


class Layers:
    """A model whose activations are small beside its parameters."""

    def build(self) -> nn.Module:
        return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(8)))

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.full((1, WIDTH), 1.0 + worker + step)

    def eval_batches(self) -> list[Tensor]:
        return [self.train_batch(0, 0)]

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        loss: Tensor = model(batch).square().mean()
        return loss


class LiveBytes(TorchDispatchMode):
    """Records the peak of the bytes of all storages that operations have made."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.sizes: dict[int, int] = {}
        self.peak = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        for tensor in tree_leaves(result):
            if isinstance(tensor, Tensor) and tensor.is_cpu:
                storage = tensor.untyped_storage()
                if id(storage) not in self.sizes:
                    self.sizes[id(storage)] = storage.nbytes()
                    weakref.finalize(storage, self.sizes.pop, id(storage))
                    self.peak = max(self.peak, sum(self.sizes.values()))
        return result


def _keep(plan: MemoryPlan, plans: list[MemoryPlan]) -> MemoryPlan:
    plans.append(plan)
    return plan


CRASH = Faults(crashes=({"worker": 1, "start": "1000s"},))


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "settings", "options"),
    [
        ("diloco", {}, {"workers": 2, "checkpoint_every": 1}),
        ("diloco", {}, {"checkpoint_every": 1, "faults": CRASH}),
        ("diloco", {}, {"batched": True}),
        ("diloco", {"error_feedback": True, "codec": "bf16"}, {}),
        ("GlobalM1LocalM2", {}, {}),
        ("gasloc", {"topology": "complete"}, {"workers": 6}),
        ("local_mixvr", {}, {}),
        ("decoupled_diloco", {"inner_steps": 4}, {}),
    ],
)
def test_the_estimate_is_near_the_peak(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    name: str,
    settings: dict[str, Any],
    options: dict[str, Any],
) -> None:
    plans: list[MemoryPlan] = []
    monkeypatch.setattr(MemoryPlan, "check", partialmethod(_keep, plans))
    monkeypatch.setattr(consensus, "_BLOCK_ELEMENTS", 1 << 14)  # small beside any large model
    method = build_method(name, {"inner_steps": 2, **settings})
    options = {"workers": 4, **options}
    if "checkpoint_every" in options:
        options["checkpoint_dir"] = tmp_path
    with LiveBytes() as live:
        simulate(method=method, task=Layers(), rounds=3, **options)
    (need,) = plans[0].needs
    assert sum(need.sure.values()) <= live.peak  # no run that fits is refused
    assert 0.75 <= live.peak / need.total <= 1.15


def test_tensors_are_copied_for_a_checkpoint_only_where_they_overlap(tmp_path: Path) -> None:
    flat = torch.arange(12.0)
    tensors = {"first": flat[:8], "inside": flat[2:4], "across": flat[6:10], "last": flat[8:]}
    written = _unshared(tensors)
    same = {name for name in tensors if written[name].data_ptr() == tensors[name].data_ptr()}
    assert same == {"first", "last"}
    save_file(written, tmp_path / "file")
    torch.testing.assert_close(load_file(tmp_path / "file"), tensors)


def test_each_process_of_a_launch_has_its_own_gradient(monkeypatch: pytest.MonkeyPatch) -> None:
    layout = ParameterLayout.of(Layers().build())
    # Parameters and two moments for each of four workers take 12 vectors.
    monkeypatch.setattr(memory, "free_host_bytes", lambda: 14 * 4 * layout.numel)
    tables = {"method": {"name": "local_sgd"}, "train": {"workers": 4, "device": "cpu"}}
    check_room(build_recipe(tables, base=Path()), layout)
    with pytest.raises(ConfigError, match=r"gradient 2\.1 MB"):
        check_room(build_recipe({**tables, "run": {"world": "cluster"}}, base=Path()), layout)


def test_syncers_in_processes_divide_one_state() -> None:
    layout = ParameterLayout.of(Layers().build())
    method = build_method("decoupled_diloco", {"syncers": 2})
    plan = partial(plan_memory, layout, Training(workers=2), torch.device("cpu"), method=method)
    for in_processes, num_vectors in ((True, 2), (False, 2 * 3)):  # simulated: with a replica each
        (need,) = plan(num_replicas=4, num_syncers=2, in_processes=in_processes).needs
        assert need.sure["syncers"] == pytest.approx(num_vectors * 4 * layout.numel, rel=0.01)
