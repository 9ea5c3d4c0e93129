"""What all processes of a site of two do together; each function runs in both of them.

Each gets the address of a coordinator of its own, for one worker with `METHOD`.
"""

import shutil
import tempfile
import threading
import warnings
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import gossamer as gm
from gossamer.cluster.checkpoints.tensor_file import (
    CheckedTensors,
    Checksums,
    write_tensors,
    write_with_checksums,
)
from gossamer.cluster.process.saving.saver import finish_last_checkpoints
from gossamer.comm.mixing.fragments import equal_fragments
from gossamer.core.files.checkpoint_folders import read_sealed
from gossamer.errors import ConfigError, NonFiniteError, RunFailed
from gossamer.notices import Channel
from gossamer.program.engine.closure import ClosureEngine
from gossamer.program.engine.exchange import Exchange
from gossamer.program.ranks.process_group import GroupSite
from gossamer.program.ranks.site import ALONE
from gossamer.program.run import Run
from gossamer.program.state.copies import CopyCheck
from gossamer.program.state.models import tensors_to_save
from gossamer.program.state.optimizer import UserOptimizer, forms_of
from gossamer.program.state.parameters import UserParameters
from gossamer.runtime.identity.description import check_model
from harnesses import optimizers
from harnesses.joining import PATIENCE_S
from harnesses.notices import noticed
from harnesses.optimizers import Lookahead

METHOD = gm.LocalSGD(inner_steps=2)
WITH_CLOSURE = gm.LocalMixVR(inner_steps=2)  # for the checks whose names end in "closure"


def sharded(*, dtype: torch.dtype = torch.float32) -> nn.Module:
    """A model of which each process has a part, the same in all."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 1)).to(dtype)
    mesh = init_device_mesh("cpu", (2,))
    fully_shard(model[0], mesh=mesh)
    return fully_shard(model, mesh=mesh)


def join(address: str, model: nn.Module, method: gm.Method = METHOD, **options: Any) -> Run:
    return gm.join(address, method=method, model=model, site=dist.group.WORLD, **options)


def step(model: nn.Module, *optimizers: torch.optim.Optimizer, seed: int = 0) -> None:
    """One step on a batch of this process's own."""
    generator = torch.Generator().manual_seed(2 * seed + dist.get_rank())
    inputs = torch.randn(4, 3, generator=generator, dtype=torch.float32)
    for optimizer in optimizers:
        optimizer.zero_grad()
    model(inputs.to(next(model.parameters()).dtype)).square().mean().backward()
    for optimizer in optimizers:
        optimizer.step()


def tensor_parallel() -> nn.Module:
    """A model whose layers are cut along different dimensions."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 1))
    plan = {"0": ColwiseParallel(), "1": RowwiseParallel()}
    return parallelize_module(model, init_device_mesh("cpu", (2,)), plan)


def split_tensors_are_written_and_read_as_whole_ones(address: str) -> None:
    site = GroupSite(dist.group.WORLD)
    for model in (sharded(), sharded(dtype=torch.bfloat16), tensor_parallel(), nn.Linear(3, 5)):
        values = UserParameters(model, None, site)
        values.read()
        first = [whole_values(parameter) for parameter in model.parameters()]
        exchange = Exchange(values, site, range(len(values.shapes)), torch.device("cpu"))
        for fragment in equal_fragments(values.layout, 7):
            parts = values.parts_in(fragment.slices)
            copy = exchange.read(parts)
            exchange.write(parts, -copy, replaces=True)
            exchange.write(parts, -copy, replaces=False)
        for parameter, weights in zip(model.parameters(), first, strict=True):
            assert torch.equal(whole_values(parameter), -2 * weights)
    site.close()


def whole_values(tensor: Any) -> torch.Tensor:
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach().clone()


def moments_move_to_another_site(address: str) -> None:
    """Through one process's host memory; after the same next step both models are equal."""
    site = GroupSite(dist.group.WORLD)
    models = [sharded() for _ in range(2)]
    optimizers = [
        (torch.optim.SGD([*model[0].parameters()], 0.1, momentum=0.9),
         torch.optim.Adam([*model[1].parameters()], 0.1)) for model in models
    ]  # fmt: skip
    for seed in range(3):
        step(models[0], *optimizers[0], seed=seed)
    values = [UserParameters(model, None, site) for model in models]
    values[0].read()
    values[1].flat.copy_(values[0].flat)
    values[1].give()
    state = UserOptimizer(*optimizers[0], site=site).state_tensors()
    if site.is_leader:
        assert state["0.momentum_buffer"].shape == (5, 3)
    forms = site.broadcast(lambda: {"forms": forms_of(state)})["forms"]
    given = state if site.is_leader else {}
    UserOptimizer(*optimizers[1], site=site).load_state_tensors(given, forms=forms)
    for model, both in zip(models, optimizers, strict=True):
        step(model, *both, seed=9)
    for parameter, other in zip(*(model.parameters() for model in models), strict=True):
        assert torch.equal(parameter.to_local(), other.to_local())
    site.close()


def sharded_points_move_with_the_weights_at_another_site(address: str) -> None:
    site = GroupSite(dist.group.WORLD)
    models = [sharded() for _ in range(2)]
    optimizers = [Lookahead(model.parameters(), 0.01) for model in models]
    donor, joiner = (UserOptimizer(optimizer, site=site) for optimizer in optimizers)
    for seed in range(4):  # the slow weights are the weights then
        step(models[0], optimizers[0], seed=seed)
    donor.mark_points()
    state = donor.state_tensors()
    forms = site.broadcast(lambda: {"forms": forms_of(state)})["forms"]
    joiner.load_state_tensors(state if site.is_leader else {}, forms=forms)
    joiner.move_points()
    for parameter in models[1].parameters():
        slow = optimizers[1].state[parameter]["slow"]
        torch.testing.assert_close(slow.to_local(), parameter.to_local())
    site.close()


def a_state_that_is_divided_otherwise_is_refused_or_kept_by_rank(address: str) -> None:
    """The second optimizer has each parameter's moments on one process, as distributed Muon."""
    with warnings.catch_warnings(action="ignore"):  # of its own use of `torch.jit`
        from torch.distributed.optim import ZeroRedundancyOptimizer

    model = nn.Linear(3, 1)
    zero = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD)
    with pytest.raises(ConfigError, match=r"^ZeroRedundancyOptimizer divides .*fully_shard"):
        join(address, model, optimizer=zero)
    site = GroupSite(dist.group.WORLD)
    donor, joiner = (torch.optim.SGD(model.parameters()) for _ in range(2))
    for parameter in (model.weight, [model.weight, model.bias][dist.get_rank()]):
        donor.state.clear()
        donor.state[parameter]["part"] = torch.full((2,), 1.0 + dist.get_rank())
        state = _hand_over(site, donor, joiner)
        assert list(joiner.state) == [parameter]
        assert joiner.state[parameter]["part"].tolist() == [1 + dist.get_rank()] * 2
    if site.is_leader:
        with Channel().entered(), noticed("optimizer_state_not_kept", "over 2 ranks"):
            UserOptimizer(joiner).load_state_tensors(state)
        assert not joiner.state
    site.close()


def _hand_over(site: GroupSite, donor: Any, joiner: Any) -> dict[str, torch.Tensor]:
    state = UserOptimizer(donor, site=site).state_tensors()
    forms = site.broadcast(lambda: {"forms": forms_of(state)})["forms"]
    UserOptimizer(joiner, site=site).load_state_tensors(state, forms=forms)
    return state


def quantised_shards_move_to_another_site(address: str) -> None:
    """Each rank has quantised its own shard, as with torchao."""
    site, models = GroupSite(dist.group.WORLD), (sharded(), sharded())
    donor, joiner = (optimizers.LowRank(model.parameters(), 0.1) for model in models)
    first, second = (next(model.parameters()) for model in models)
    codes = torch.full(first.to_local().shape, 3 + dist.get_rank(), dtype=torch.int8)
    local = optimizers.Quantised(codes, torch.tensor(0.5 + dist.get_rank()), first.dtype)
    form = {"shape": first.shape, "stride": first.stride()}
    donor.state[first]["momentum"] = type(first.data).from_local(
        local, first.device_mesh, first.placements, **form
    )
    _hand_over(site, donor, joiner)
    moved = joiner.state[second]["momentum"]
    assert (moved.shape, moved.placements) == (first.shape, first.placements)
    assert moved.to_local().codes.equal(codes) and moved.to_local().scale == 0.5 + dist.get_rank()
    site.close()


def values_reach_a_model_after_an_evaluation(address: str) -> None:
    """It leaves some parameters whole, beside the shards that are trained. Weights are narrower."""
    site, model = GroupSite(dist.group.WORLD), sharded(dtype=torch.bfloat16)
    values = UserParameters(model, None, site)
    with torch.no_grad():
        model(torch.ones(1, 3, dtype=torch.bfloat16))
    values.flat.fill_(1.001)  # what bf16 cannot hold
    values.give()
    assert all(bool((p.to_local() == 1).all()) for p in model.parameters())
    for parameter in model.parameters():
        parameter.to_local().detach().add_(1.0)
    values.take_parameters()
    assert torch.allclose(values.flat, torch.tensor(2.001))
    assert values.flat.numel() == (9 + 5 + 3 + 1 if site.is_leader else 6 + 2)  # its own rows
    site.close()


def values_reach_layers_that_are_cut_in_any_direction(address: str) -> None:
    site, model = GroupSite(dist.group.WORLD), tensor_parallel()
    values = UserParameters(model, None, site)
    site.barrier()
    if site.is_leader:
        values.whole.copy_(torch.arange(26.0))
        site.finish_arithmetic(values.device)  # as the engine does before each turn of the loop
    site.barrier()
    given = values.flat.clone()
    values.give()
    assert model[1].weight.to_local().shape == (1, 3 - dist.get_rank())
    state = values.state_dict(tensors_to_save(model))
    if site.is_leader:
        whole = torch.cat([state[name].reshape(-1) for name in values.layout.names])
        assert whole.tolist() == list(range(26))
    site.barrier()
    values.flat.zero_()
    values.take_parameters()
    assert torch.equal(values.flat, given)
    site.close()


def data_parallel_processes_train_to_the_end(address: str) -> None:
    """Their wrapped model is the one that the worker agrees on."""
    torch.manual_seed(dist.get_rank())
    model = DistributedDataParallel(nn.Linear(3, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    with join(address, model, optimizer=optimizer) as run:
        while not run.over:
            step(model, optimizer, seed=run.steps_completed)
            run.step(torch.tensor(float(dist.get_rank())), num_samples=4)
    assert (run.steps_completed, run.rounds_completed) == (18, 9)
    assert (run.summary["samples"], run.summary["train_loss"]) == (18 * 8, 0.5)


def a_site_that_leaves_while_it_saves_resumes_there(address: str) -> None:
    """Its final model is that of training without a break, which takes AdamW's moments."""
    folders = [tempfile.mkdtemp() if dist.get_rank() == 0 else ""]
    dist.broadcast_object_list(folders)
    left = threading.Event()

    def late(path: Path, tensors: Mapping[str, torch.Tensor]) -> int:
        assert path.parent.name.startswith(".round-000001") or left.wait(PATIENCE_S)
        return write_tensors(path, tensors)

    def build() -> tuple[nn.Module, torch.optim.Optimizer]:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 1001), nn.Linear(1001, 1))
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
        return model, torch.optim.AdamW(model.parameters(), lr=0.01)

    with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings(action="ignore"):
        patch.setattr("gossamer.cluster.process.base.LONG_VECTOR", 0)
        patch.setattr("gossamer.cluster.checkpoints.checkpoint.write_tensors", late)
        for first, last in ((0, 2), (2, 9)):
            model, optimizer = build()
            with join(address, model, optimizer=optimizer, folder=folders[0]) as run:
                assert run.rounds_completed == first
                while run.rounds_completed < last:
                    step(model, optimizer, seed=run.steps_completed)
                    run.step()
                left.set()
    model, optimizer = build()
    for seed in range(18):
        step(model, optimizer, seed=seed)
    expected = {name: value.full_tensor() for name, value in model.state_dict().items()}
    if dist.get_rank() == 0:
        saved = load_file(Path(folders[0], "worker-000/model/model.safetensors"))
        shutil.rmtree(folders[0])
        torch.testing.assert_close(saved, expected, rtol=0, atol=1e-6)


def a_last_checkpoint_outlasts_the_loops_of_all_ranks(address: str) -> None:
    """It has the state from the loop's end, although the ranks have changed theirs since.

    The second rank does not see the disk, so its part crosses a group that the site has destroyed.
    """
    folders = [tempfile.mkdtemp() if dist.get_rank() == 0 else ""]
    dist.broadcast_object_list(folders)
    root = Path(folders[0], "worker-000")
    is_changed = threading.Event()

    def late(path: Path, tensors: Mapping[str, torch.Tensor]) -> Checksums:
        assert not path.parent.name.startswith(".round-000009") or is_changed.wait(PATIENCE_S)
        return write_with_checksums(path, tensors)

    model = nn.Sequential(nn.Linear(3, 1001), nn.Linear(1001, 1))
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings(action="ignore"):
        patch.setattr("gossamer.cluster.process.worker.SMALL_BYTES", 0)
        patch.setattr("gossamer.cluster.checkpoints.checkpoint.SMALL_BYTES", 0)
        patch.setattr("gossamer.cluster.checkpoints.checkpoint.write_with_checksums", late)
        patch.setattr("gossamer.cluster.checkpoints.tensor_file._blind_ranks", lambda *_: [1])
        with join(address, model, optimizer=optimizer, folder=folders[0]) as run:
            while not run.over:
                step(model, optimizer, seed=run.steps_completed)
                run.step()
        moment = optimizer.state[model[0].weight]["exp_avg"]
        expected = moment.full_tensor()
        moment.zero_()
        dist.barrier()
        is_changed.set()
        finish_last_checkpoints()
    if dist.get_rank() == 0:
        last = root / "round-000009"
        saved = CheckedTensors(last / "worker.safetensors", read_sealed(last))
        assert saved["moments.0.weight.exp_avg"].equal(expected)
        assert (root / "final.safetensors").stat().st_size < 1000
        shutil.rmtree(folders[0])


def a_moving_average_of_a_site_resumes(address: str) -> None:
    """Also a tensor that has changed on the second process alone."""
    folders = [tempfile.mkdtemp() if dist.get_rank() == 0 else ""]
    dist.broadcast_object_list(folders)
    with warnings.catch_warnings(action="ignore"):
        for last in (2, 3):
            model: Any = nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 1))
            model.average = nn.Parameter(torch.zeros(5, 3), requires_grad=False)
            fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
            optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
            with join(address, model, optimizer=optimizer, folder=folders[0]) as run:
                while run.rounds_completed < last:
                    step(model, optimizer)
                    model.average.to_local().add_(dist.get_rank())
                    run.step()
    assert model.average.full_tensor()[:, 0].tolist() == [0, 0, 0, 6, 6]
    if dist.get_rank() == 0:
        shutil.rmtree(folders[0])


def an_error_of_one_is_raised_on_all(address: str) -> None:
    model = sharded()
    optimizer = torch.optim.SGD(model.parameters(), lr=float("inf"))
    run = join(address, model, optimizer=optimizer)
    assert (run.worker, run.num_workers) == (0, 1)
    with run:
        step(model, optimizer)
        assert run.step(torch.tensor(1.0))
        with run.busy("evaluation", at_most="1min"):
            step(model, optimizer)
        with pytest.raises(NonFiniteError, match="after 2 inner steps") as raised:
            run.step(torch.tensor(1.0))
    assert raised.value.step == 2 and run.over


def dtensor_buffers_are_saved_and_resume(address: str) -> None:
    folders = [tempfile.mkdtemp() if dist.get_rank() == 0 else ""]
    dist.broadcast_object_list(folders)
    mesh = init_device_mesh("cpu", (2,))
    buffers = {
        "same": (torch.arange(128.0), Replicate()),
        "rows": (torch.arange(5.0), Shard(0)),
        "columns": (torch.arange(6).view(2, 3), Shard(1)),
        "one_row": (torch.ones(1, 2, dtype=torch.bfloat16), Shard(0)),
        "count": (torch.tensor(0), Replicate()),
        "mask": (torch.tensor([0.0, -torch.inf]), Shard(0)),  # infinite on one rank alone
    }
    with warnings.catch_warnings(action="ignore"):
        for last in (2, 9):
            model = tensor_parallel()
            for name, (first, placement) in buffers.items():
                model.register_buffer(name, distribute_tensor(first.clone(), mesh, [placement]))
            with join(address, model, folder=folders[0]) as run:
                while run.rounds_completed < last:
                    for buffer in model.buffers():
                        buffer.add_(1)
                    run.step()
    expected = {name: first + 18 for name, (first, _) in buffers.items()}
    torch.testing.assert_close({n: b.full_tensor() for n, b in model.named_buffers()}, expected)
    if dist.get_rank() == 0:
        saved = load_file(Path(folders[0], "worker-000/model/model.safetensors"))
        shutil.rmtree(folders[0])
        torch.testing.assert_close({name: saved[name] for name in buffers}, expected)


def two_layers(*seeds: int) -> tuple[nn.Sequential, torch.optim.Optimizer]:
    model = nn.Sequential()
    for seed in seeds:
        torch.manual_seed(seed)
        model.append(nn.Linear(3, 3))
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


def step_averaging(
    run: Run, model: nn.Module, optimizer: torch.optim.Optimizer, averaged: nn.Module
) -> None:
    """One step, in which only the gradients of `averaged` are shared."""

    def backward() -> float:
        optimizer.zero_grad()
        step(model)
        for parameter in averaged.parameters():
            dist.all_reduce(parameter.grad)
        return 1.0

    if isinstance(run.engine, ClosureEngine):
        run.step(backward)
    else:
        optimizer.step(backward)
        optimizer.zero_grad()
        run.step()


def own_experts_are_refused_untouched(address: str, method: gm.Method = METHOD) -> None:
    model, optimizer = two_layers(0, 1 + dist.get_rank())
    optimizer.param_groups[0]["lr"] = 1e-30  # as in a warm-up: the weights show nothing
    first = model[1].weight.clone()
    run = join(address, model, method, optimizer=optimizer)
    with pytest.raises(ConfigError, match=r"'1\.weight'.*DTensor"), run:
        step_averaging(run, model, optimizer, model[0])
    assert torch.equal(model[1].weight, first)


def experts_that_part_later_are_refused(address: str, method: gm.Method = METHOD) -> None:
    """Until then, ranks without a common seed train one model."""
    model, optimizer = two_layers(dist.get_rank(), 2 + dist.get_rank())
    with join(address, model, method, optimizer=optimizer) as run:
        for _ in range(4):
            step_averaging(run, model, optimizer, model)
            total = model[1].weight.detach().clone()
            dist.all_reduce(total)
            assert torch.equal(total, 2 * model[1].weight)
        with pytest.raises(ConfigError, match=r"'1\.weight'"):
            for _ in range(2):
                step_averaging(run, model, optimizer, model[0])


def own_experts_are_refused_with_a_closure(address: str) -> None:
    own_experts_are_refused_untouched(address, WITH_CLOSURE)


def experts_that_part_are_refused_with_a_closure(address: str) -> None:
    experts_that_part_later_are_refused(address, WITH_CLOSURE)


def frozen_weights_that_differ_are_refused(address: str) -> None:
    rank = dist.get_rank()
    rounded, _ = two_layers(0, 0)
    rounded[1].requires_grad_(False).weight.mul_(1 + 1e-5 * rank)
    with closing(GroupSite(dist.group.WORLD)) as site:
        CopyCheck(UserParameters(rounded, None, site), site).check_frozen()
    for own in (torch.full([3], rank), torch.ones(3 + rank)):
        model, _ = two_layers(0, 0)
        model.register_parameter("table", nn.Parameter(own, requires_grad=False))
        with (
            closing(GroupSite(dist.group.WORLD)) as site,
            pytest.raises(ConfigError, match="different values in the frozen 'table', and"),
        ):
            CopyCheck(UserParameters(model, None, site), site).check_frozen()


def a_sharded_and_rounded_base_is_the_same_base(address: str) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(50, 7).requires_grad_(False), nn.Linear(7, 2))
    whole = UserParameters(model, None, ALONE).about()
    fully_shard(model[0].half(), mesh=init_device_mesh("cpu", (2,)))
    with closing(GroupSite(dist.group.WORLD)) as site:
        check_model(whole, UserParameters(model, None, site).about(), "worker 0")


def processes_that_train_apart_are_told(address: str) -> None:
    torch.manual_seed(0)
    model = nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with join(address, model) as run:
        step(model, optimizer)
        assert run.step()
        step(model, optimizer)
        with pytest.raises(ConfigError, match="train separately"):
            run.step()


def who_waits_hears_that_the_first_has_left(address: str) -> None:
    """Also a plain group: all have the whole model, and the same batches."""
    model = nn.Linear(3, 1)
    with join(address, model) as run:
        run.step()
        if dist.get_rank() == 1:
            with pytest.raises(RunFailed, match=r"has left the run.*torchrun --max-restarts"):
                run.step()


def models_that_do_not_fit_are_refused(address: str) -> None:
    """On all processes; nothing of it reaches the coordinator."""
    with pytest.raises(ConfigError, match="different parameters"):
        join(address, nn.Linear(3 + dist.get_rank(), 1))
    with pytest.raises(ConfigError, match=r"is sharded over several processes: call .*site=GROUP"):
        UserParameters(sharded(), None, ALONE)
    with pytest.raises(ConfigError, match=r"2 processes train this model together.*site=GROUP"):
        gm.join(address, method=METHOD, model=DistributedDataParallel(nn.Linear(3, 1)))


CHECKS = (
    split_tensors_are_written_and_read_as_whole_ones,
    moments_move_to_another_site,
    sharded_points_move_with_the_weights_at_another_site,
    a_state_that_is_divided_otherwise_is_refused_or_kept_by_rank,
    quantised_shards_move_to_another_site,
    values_reach_a_model_after_an_evaluation,
    values_reach_layers_that_are_cut_in_any_direction,
    data_parallel_processes_train_to_the_end,
    a_site_that_leaves_while_it_saves_resumes_there,
    a_last_checkpoint_outlasts_the_loops_of_all_ranks,
    a_moving_average_of_a_site_resumes,
    an_error_of_one_is_raised_on_all,
    dtensor_buffers_are_saved_and_resume,
    own_experts_are_refused_untouched,
    experts_that_part_later_are_refused,
    own_experts_are_refused_with_a_closure,
    experts_that_part_are_refused_with_a_closure,
    frozen_weights_that_differ_are_refused,
    a_sharded_and_rounded_base_is_the_same_base,
    processes_that_train_apart_are_told,
    who_waits_hears_that_the_first_has_left,
    models_that_do_not_fit_are_refused,
)
