"""Optimizers with copies of the weights, wrappers, and states of any form, under `gm.join`."""

from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.torch
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.program.state.optimizer import UserOptimizer
from harnesses import optimizers
from harnesses.joining import coordinator
from harnesses.notices import noticed

KINDS = ["Lookahead", "LateLookahead", "DualAveraging", "InGroups", "Wrapper", "ListWrapper"]


def layers(seed: int, count: int = 1) -> nn.ModuleList:
    generator = torch.Generator().manual_seed(seed)
    model = nn.ModuleList(nn.Linear(6, 3) for _ in range(count))
    for layer in model:
        layer.weight.data.normal_(generator=generator)
        layer.bias.data.zero_()
    return model


def each_kind(model: nn.ModuleList) -> list[Any]:
    """An optimizer of another kind for each layer."""
    return [
        getattr(optimizers, kind)(layer.parameters(), 0.05)
        for kind, layer in zip(KINDS, model, strict=True)
    ]


def step(model: nn.Module, own: list[Any], seed: int) -> None:
    """A step whose gradient does not depend on the weights."""
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        parameter.grad = torch.randn(parameter.shape, generator=generator).to(parameter.dtype)
    for optimizer in own:
        optimizer.step()


def vector(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def hand_over(donor: UserOptimizer, joiner: UserOptimizer) -> None:
    donor.check()
    tensors = {name: value.contiguous().clone() for name, value in donor.state_tensors().items()}
    joiner.load_state_tensors(safetensors.torch.load(safetensors.torch.save(tensors)))


@pytest.mark.extended
def test_no_optimizer_undoes_an_average(tmp_path: Path) -> None:
    """So the result is the mean of the workers' paths alone, from the first worker's weights."""
    method = gm.LocalSGD(inner_steps=7)

    def work(worker: int) -> Tensor:
        model = layers(worker, len(KINDS))
        own = each_kind(model)
        with gm.join(address, method=method, model=model, optimizer=own, worker=worker) as run:
            while not run.over:
                step(model, own, 100 * worker + run.steps_completed)
                run.step()
        return vector(model)

    def alone(worker: int) -> Tensor:
        model = layers(0, len(KINDS))
        own = each_kind(model)
        for index in range(21):
            step(model, own, 100 * worker + index)
        return vector(model)

    with (
        coordinator(tmp_path, method, workers=2, rounds=3, linger_s=0.1) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        for result in list(threads.map(work, range(2))):
            torch.testing.assert_close(result, (alone(0) + alone(1)) / 2)


@pytest.mark.extended
@pytest.mark.parametrize(
    "method",
    [gm.DiLoCo(inner_steps=7), gm.StreamingDiLoCo(inner_steps=6, fragments=2)],
    ids=lambda method: method.name,
)
def test_a_restart_changes_nothing(tmp_path: Path, method: Any) -> None:
    """The checkpoint has the weights after the outer step, and the points from before it."""

    def work(folder: Path, *goals: int) -> Tensor:
        folder.mkdir()
        with coordinator(folder, method, workers=1, rounds=4, linger_s=0.1) as address:
            for seed, goal in enumerate(goals):
                model = layers(seed, len(KINDS))
                own = each_kind(model)
                with gm.join(
                    address, method=method, model=model, optimizer=own, folder=folder
                ) as run:
                    assert (run.rounds_completed > 0) == (seed > 0)
                    while not run.over and run.rounds_completed < goal:
                        step(model, own, run.steps_completed)
                        run.step()
        return vector(model)

    with pytest.warns(UserWarning, match="has left the run"):
        restarted = work(tmp_path / "restarted", 2, 9)
    assert torch.equal(restarted, work(tmp_path / "whole", 9))


@pytest.mark.parametrize("is_told", [False, True], ids=["found", "told"])
def test_master_copies_in_the_state_move_once_and_keep_their_digits(is_told: bool) -> None:
    models = [layers(0).bfloat16() for _ in range(2)]
    first, second = (optimizers.DualAveraging(model.parameters(), 0.01) for model in models)
    weight = models[0][0].weight
    copies = (lambda: {"0.weight": first.state[weight]["x0"]}) if is_told else None
    step(models[0], [first], 0)
    donor = UserOptimizer(first, model=models[0], master_weights=copies)
    copy = first.state[weight]["x0"].add_(1e-4)
    before = copy.clone()
    donor.mark_points()
    weight.data.mul_(2)
    donor.move_points()
    assert torch.equal(copy, before if is_told else before + weight.flatten() / 2)
    hand_over(donor, UserOptimizer(second, model=models[1]))
    torch.testing.assert_close(second.state[models[1][0].weight]["x0"], copy, rtol=0, atol=0)


def test_a_wrapper_still_sets_the_rate_after_loading_and_can_begin_again() -> None:
    model = layers(0)
    wrapper: Any = optimizers.Wrapper(model.parameters(), 0.05)
    own = UserOptimizer(wrapper, model=model)
    step(model, [wrapper], 0)
    hand_over(own, own)
    wrapper.param_groups[0]["lr"] = 0.0
    before = vector(model)
    step(model, [wrapper], 1)
    assert torch.equal(vector(model), before)
    own.load_state_tensors({})
    assert not any(own.any() for state in wrapper.inner.state.values() for own in state.values())
    assert model[0].weight in wrapper.state


def test_moments_in_attributes_are_loaded_or_named() -> None:
    """A group's references to parameters stay what they are."""

    class Own(torch.optim.SGD):
        moments: dict[Tensor, Tensor]

    models = [layers(0) for _ in range(2)]
    first, second = (
        Own([{"params": model.parameters(), "matrices": [model[0].weight]}]) for model in models
    )
    donor, joiner = UserOptimizer(first, model=models[0]), UserOptimizer(second, model=models[1])
    first.moments = {models[0][0].bias: torch.arange(3.0)}
    with noticed("optimizer_state_not_kept", match="Own keeps tensors in its attribute 'moments'"):
        hand_over(donor, joiner)
    second.moments = {models[1][0].bias: torch.zeros(3)}
    hand_over(donor, joiner)
    assert second.moments[models[1][0].bias].tolist() == [0, 1, 2]
    assert second.param_groups[0]["matrices"][0] is models[1][0].weight
    first.state[models[0][0].bias]["phase"] = torch.ones(3, dtype=torch.complex128)
    with noticed("optimizer_state_not_kept", match="Own keeps 'phase' as torch.complex128"):
        donor.check()


def test_values_of_any_usual_form_arrive_as_they_are() -> None:
    models = [layers(0) for _ in range(2)]
    first, second = (torch.optim.SGD(model.parameters()) for model in models)
    tensors = {
        "codes": torch.arange(18, dtype=torch.uint8),
        "rows": torch.ones(3, 1, dtype=torch.float64),
        "sparse": torch.eye(3).to_sparse(),
        "history": [torch.ones(2), None, {"a.b": torch.zeros(0), 3: (1, 2.5)}],
    }
    plain = {
        "text": "warm",
        "shape": torch.Size([3, 6]),
        "type": torch.bfloat16,
        "empty": [{}, [], ()],
        "last": deque([1.0], maxlen=3),
        "number": np.float32(0.5),
    }
    first.state[models[0][0].weight] = tensors
    first.state[models[0][0].bias] = {**plain, "odd.key": 1}
    others: dict[Any, Any] = {"k": 3, "global": {"norm": 1.5}, ("a", 1): None}
    first.state.update(others)
    hand_over(UserOptimizer(first, model=models[0]), UserOptimizer(second, model=models[1]))
    loaded = second.state.pop(models[1][0].weight)
    torch.testing.assert_close(loaded, tensors, rtol=0, atol=0)
    assert second.state[models[1][0].bias]["last"].maxlen == 3
    assert second.state.pop(models[1][0].bias) == {**plain, "odd.key": 1}
    assert second.state == others


def test_moments_take_the_type_of_the_joiners_weights() -> None:
    models = [layers(0), layers(0).bfloat16()]
    first, second = (torch.optim.Adam(model.parameters()) for model in models)
    step(models[0], [first], 0)
    hand_over(UserOptimizer(first, model=models[0]), UserOptimizer(second, model=models[1]))
    assert second.state[models[1][0].weight]["exp_avg"].dtype is torch.bfloat16


@pytest.mark.parametrize(
    "make",
    [
        lambda model: torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=4),
        lambda model: torch.optim.Adafactor(model.parameters()),
        lambda model: torch.optim.SGD(model.parameters(), momentum=0.9),
    ],
    ids=["lists", "factored", "sparse"],
)
def test_pytorchs_optimizers_continue_at_a_joiner(make: Callable[[nn.Module], Any]) -> None:
    models = [nn.Embedding(5, 3) for _ in range(2)]
    own = [make(model) for model in models]

    def train(index: int) -> None:
        def closure() -> Tensor:
            own[index].zero_grad()
            loss = models[index](torch.tensor([1, 3])).cosh().sum()
            loss.backward()
            return loss

        models[index].sparse = isinstance(own[index], torch.optim.SGD)
        own[index].step(closure)

    train(0)
    models[1].load_state_dict(models[0].state_dict())
    hand_over(*(UserOptimizer(own[i], model=models[i]) for i in range(2)))
    for index in range(2):
        train(index)
    assert torch.equal(models[0].weight, models[1].weight)


def test_a_group_that_is_added_later_needs_that_group_to_be_loaded() -> None:
    models = [layers(0, 2) for _ in range(2)]
    first, second = (torch.optim.Adam(model[0].parameters()) for model in models)
    donor, joiner = UserOptimizer(first, model=models[0]), UserOptimizer(second, model=models[1])
    first.add_param_group({"params": list(models[0][1].parameters())})
    step(models[0], [first], 0)
    with pytest.raises(ConfigError, match=r"'1\.\w+' in optimizer 0.*Call `add_param_group` bef"):
        hand_over(donor, joiner)
    second.add_param_group({"params": list(models[1][1].parameters())})
    hand_over(donor, joiner)
    assert second.state[models[1][1].bias]["step"] == 1


def test_parts_of_deepspeed_and_what_is_no_optimizer_are_refused_by_name() -> None:
    def of_deepspeed(name: str, base: type, module: str = "runtime.zero") -> Any:
        return type(name, (base,), {"__module__": f"deepspeed.{module}"})

    def join(**given: Any) -> None:
        gm.join("127.0.0.1:1", method=gm.DiLoCo(), **{"model": model, **given})

    model = layers(0)
    wrapper = optimizers.Wrapper(model.parameters(), 0.1)  # as Accelerate's
    wrapper.inner = of_deepspeed("ZeroOptimizer", torch.optim.Adam)(model.parameters())
    with pytest.raises(ConfigError, match=r"^optimizer: ZeroOptimizer belongs.*`model=engine`"):
        join(optimizer=wrapper)
    with pytest.raises(ConfigError, match=r"a DeepSpeed engine must be the only model"):
        join(model=[of_deepspeed("DeepSpeedEngine", nn.Linear)(1, 1)])
    with pytest.raises(ConfigError, match=r"^optimizer: Linear has no `param_groups`"):
        join(optimizer=model[0])
    join(optimizer=of_deepspeed("FusedAdam", torch.optim.Adam, "ops.adam")(model.parameters()))


@pytest.mark.parametrize("steps_before", [0, 2])
@pytest.mark.parametrize(
    ("kind", "options", "resets_in_place"),
    [
        *((kind, {}, True) for kind in ("Adam", "Adamax", "NAdam", "RAdam", "Adafactor", "Muon")),
        ("AdamW", {"amsgrad": True, "fused": True}, True),
        ("RMSprop", {"momentum": 0.9, "centered": True}, True),
        ("SGD", {"momentum": 0.9}, True),
        ("SGD", {"momentum": 0.9, "dampening": 0.5}, False),
        ("Rprop", {}, False),
    ],
)
def test_a_state_is_loaded_and_reset_in_the_tensors_that_a_cuda_graph_would_know(
    kind: str, options: dict[str, Any], resets_in_place: bool, steps_before: int
) -> None:
    models = layers(0), layers(1)
    donor, own = (getattr(torch.optim, kind)([m[0].weight], 0.1, **options) for m in models)
    for seed in range(steps_before):
        step(models[0], [donor], seed)
    step(models[1], [own], 7)
    known = dict(own.state[models[1][0].weight])
    for tensor in known.values():
        tensor.fill_(torch.nan)
    hand_over(UserOptimizer(donor), UserOptimizer(own))
    models[1].load_state_dict(models[0].state_dict())
    for seed in (8, 9):
        step(models[0], [donor], seed)
        step(models[1], [own], seed)
    assert torch.equal(*map(vector, models))
    are_kept = {own.state[models[1][0].weight][key] is known[key] for key in known}
    assert are_kept == {resets_in_place or steps_before > 0}


def test_no_state_is_written_to_tensors_that_share_memory() -> None:
    models = layers(0), layers(1)
    donor, own = (torch.optim.SGD(model.parameters()) for model in models)
    weight, zeros = models[1][0].weight, torch.zeros(3, 6)
    donor.state[models[0][0].weight] = {key: zeros + n for n, key in enumerate("abc")}
    own.state[weight] = {"a": weight.data, "b": zeros, "c": zeros}
    hand_over(UserOptimizer(donor), UserOptimizer(own))
    assert [float(own.state[weight][key].mean()) for key in "abc"] == [0, 1, 2]
    assert torch.equal(vector(models[1]), vector(layers(1)))


def test_a_joiner_goes_on_with_the_optimizers_own_objects() -> None:
    models = [layers(0), layers(0)]
    own = [optimizers.LowRank(model.parameters(), 0.05) for model in models]
    donor, joiner = (UserOptimizer(o, model=m) for o, m in zip(own, models, strict=True))
    for seed in range(3):
        step(models[0], own[:1], seed)
    models[1].load_state_dict(models[0].state_dict())
    with noticed() as notices:
        hand_over(donor, joiner)
    for model, optimizer in zip(models, own, strict=True):
        step(model, [optimizer], 3)
    assert vector(models[1]).equal(vector(models[0])) and not notices.problems


def test_a_state_builds_no_class_of_another_package() -> None:
    model = layers(0)
    low_rank = optimizers.LowRank(model.parameters(), 0.05)
    step(model, [low_rank], 0)
    plain = UserOptimizer(torch.optim.SGD(model.parameters(), 0.05), model=model)
    with pytest.raises(ConfigError, match=r"harnesses\.optimizers\.\w+, which is no class of this"):
        hand_over(UserOptimizer(low_rank, model=model), plain)


@pytest.mark.parametrize("held", ["itself", "weight"])
def test_an_object_that_refers_to_others_is_not_kept(held: str) -> None:
    model = layers(0)
    low_rank = optimizers.LowRank(model.parameters(), 0.05)
    step(model, [low_rank], 0)
    projector = low_rank.state[model[0].weight]["projector"]
    projector.other = projector if held == "itself" else model[0].weight
    with noticed("optimizer_state_not_kept", "as Projector"):
        UserOptimizer(low_rank, model=model).check()
