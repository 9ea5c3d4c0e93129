"""A user's own model, optimizers and schedulers, without a run around them."""

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.program.engine.handoff import EndOfPart
from gossamer.program.engine.loop_checks import OVER_READS_MAX
from gossamer.program.state.models import tensors_to_save
from gossamer.program.state.optimizer import UserOptimizer, UserSchedule
from gossamer.program.state.write_checks import OverwriteCheck
from gossamer.runtime.identity.description import check_model
from gossamer.runtime.participant import Stopped
from harnesses.engines import engine_of
from harnesses.notices import Notices, noticed


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[None]:
    """A process group of this process."""
    store = f"file://{tmp_path / 'group'}"
    torch.distributed.init_process_group("gloo", init_method=store, rank=0, world_size=1)
    yield
    torch.distributed.destroy_process_group()


@pytest.mark.usefixtures("alone")
def test_a_model_that_is_wrapped_or_sharded_is_the_same_model() -> None:
    """By what Accelerate and Lightning do to it, before joining and after."""
    mesh = init_device_mesh("cpu", (1,))
    model = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
    own = engine_of(model)
    for wrapped in (torch.compile(model, backend="eager"), DistributedDataParallel(model)):
        assert engine_of(wrapped).values.layout == own.values.layout
    own = engine_of(model)
    fully_shard(model, mesh=mesh)
    own.replica.parameters.fill_(0.25)
    own.values.give()
    assert all(bool((p.to_local() == 0.25).all()) for p in model.parameters())
    model(torch.ones(1, 3)).backward()
    model[0].weight.to_local().detach().add_(1.0)
    own.values.take_parameters()
    assert torch.all(own.values.layout.views(own.replica.parameters)["0.weight"] == 1.25)


def test_parts_of_a_model_may_be_compiled_or_checkpointed_on_some_workers() -> None:
    """With the same names, buffers and moments on all of them."""
    models = [nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2)) for _ in range(2)]
    models[1][0].weight.requires_grad_(False).copy_(models[0][0].weight.requires_grad_(False))
    models[1][0] = torch.compile(models[1][0], backend="eager")
    models[1][1] = checkpoint_wrapper(models[1][1])
    one, other = (engine_of(model) for model in models)
    assert other.values.layout == one.values.layout and other.values.about() == one.values.about()
    assert other.replica.buffers.numel() == 4
    saved = other.values.state_dict(tensors_to_save(models[1]))
    assert list(saved) == list(models[0].state_dict())
    for model in models:
        for parameter in model.parameters():
            parameter.grad = torch.ones_like(parameter)
    states = [torch.optim.SGD(model.parameters(), momentum=0.9) for model in models]
    for state in states:
        state.step()
    first, second = (
        UserOptimizer(state, model=model).state_tensors()
        for state, model in zip(states, models, strict=True)
    )
    assert list(first) == list(second)


def test_each_parameter_has_a_storage_of_its_own() -> None:
    """Accelerate saves one tensor of each storage, as it takes the others for tied."""
    model = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
    own = engine_of(model)
    assert len({p.untyped_storage().data_ptr() for p in model.parameters()}) == 4
    assert {p.untyped_storage().nbytes() for p in model.parameters()} == {24, 8, 4}
    own.replica.parameters.fill_(0.5)
    assert all(bool((p == 0.5).all()) for p in model.parameters())


@pytest.mark.parametrize(("num_batches", "is_wrong"), [(1, False), (2, True)])
def test_a_loop_that_counts_the_batches_of_accumulation_is_told_once(
    notices: Notices, num_batches: int, is_wrong: bool
) -> None:
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    own = engine_of(model)
    own.begin()
    for batch in range(12):
        model(torch.ones(1)).backward()
        if batch > 3 and batch % num_batches == 0 and batch != 9:
            optimizer.step()
            optimizer.zero_grad()
        own.check_loop()
    own.close()
    assert ["gradient accumulation" in message for message in notices.problems] == [True] * is_wrong


@pytest.mark.parametrize("cleared", ["later", "to none", "to zero"])
def test_steps_that_a_gradient_scaler_skips_are_no_accumulation(
    notices: Notices, cleared: str
) -> None:
    model = nn.Linear(1, 1)
    optimizer, scaler = torch.optim.SGD(model.parameters()), torch.amp.GradScaler("cpu", 2.0**16)
    own = engine_of(model)
    own.begin()
    for value in (1e38, 1.0) * 6:
        optimizer.zero_grad()
        scaler.scale(model(torch.tensor([value]))).backward()
        scaler.step(optimizer)
        scaler.update()
        if cleared != "later":
            optimizer.zero_grad(set_to_none=cleared == "to none")
        own.check_loop()
    own.close()
    assert scaler.get_scale() == 2.0**10 and not notices.problems


@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize(("num_steps", "is_wrong"), [(6, False), (20, True)])
def test_a_sharded_loop_is_told_of_accumulation_when_no_scaler_explains_it(
    notices: Notices, num_steps: int, is_wrong: bool
) -> None:
    model = fully_shard(nn.Linear(1, 1), mesh=init_device_mesh("cpu", (1,)))
    optimizer = torch.optim.SGD(model.parameters())
    own = engine_of(model)
    own.begin()
    for _ in range(num_steps):
        own.check_loop()
        optimizer.step()
        own.check_loop()
    own.close()
    assert ["gradient accumulation" in message for message in notices.problems] == [True] * is_wrong


def test_a_loop_without_batches_is_told() -> None:
    """It would go on for ever, and the others wait for it."""
    own, batches = engine_of(nn.Linear(1, 1)), iter([1, 2])
    with pytest.warns(UserWarning, match="may be a generator, which ends after one epoch"):
        for _ in range(OVER_READS_MAX):
            assert not own.is_over()
            assert sum(batches) in (0, 3)


def test_a_loop_that_trains_only_a_part_is_told_to_freeze_the_rest() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    for part, told in ((model, []), (model[1], ["'0.weight' and 1 other"])):
        optimizer = torch.optim.SGD(part.parameters())
        with noticed() as notices:
            engine_of(model, optimizer).check_loop()
        found = notices.texts("parameters_not_trained")
        assert len(found) == len(told) and all(map(str.__contains__, found, told, strict=True))


def test_a_frozen_base_of_another_precision_is_the_same_base() -> None:
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2))
    own = engine_of(model)
    about = own.values.about()
    model[1].requires_grad_(False)  # for the first rounds: its values are exchanged all the same
    assert own.values.about() == about
    model[0].bfloat16()
    check_model(about, own.values.about(), "worker 0")
    model[0].weight.data[0, 0] += 1.0
    with pytest.raises(ConfigError, match=r"frozen parameter '0\.weight'"):
        check_model(about, own.values.about(), "worker 0")


def test_weights_that_are_loaded_after_joining_are_the_start() -> None:
    """Those of a GPU, or of few bits, are no views of the flat vector."""
    model = nn.Linear(2, 2).bfloat16()
    own = engine_of(model)
    model.load_state_dict({"weight": torch.ones(2, 2), "bias": torch.zeros(2)})
    own.begin()
    assert torch.equal(own.replica.parameters, torch.tensor([1.0, 1.0, 1.0, 1.0, 0.0, 0.0]))


def test_predictions_leave_each_module_in_its_mode() -> None:
    """Who fine-tunes a model often keeps its batch normalisation in `eval`."""
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model[1].eval()
    engine_of(model).queries._call_on_model(lambda own: own(torch.ones(1, 2)))
    assert [module.training for module in model.modules()] == [True, True, False]


def test_a_step_outside_with_is_refused() -> None:
    with pytest.raises(ConfigError, match="enter the run first"):
        gm.join("127.0.0.1:1", method=gm.DiLoCo(), model=nn.Linear(1, 1)).step(1.0)


@pytest.mark.matrix
@pytest.mark.parametrize("inner_steps", [2, 3, 7, 50])
@pytest.mark.parametrize("outer_rate", [0.2, 0.7, 1.0, 1.3])
@pytest.mark.parametrize("share", [1.0, 0.5, 0.0, -1.0], ids=lambda share: f"others {share}")
@pytest.mark.parametrize("noise", [0.0, 0.3])
def test_only_an_optimizer_that_overwrites_weights_is_suspected(
    inner_steps: int, outer_rate: float, share: float, noise: float
) -> None:
    """The gradient is constant but for noise, so that a step may lead just where a round had led.

    Args:
        share: the mean of all workers' steps, in steps of this one.
    """
    for overwrites in (False, True):
        generator = torch.Generator().manual_seed(0)
        direction = torch.randn(64, generator=generator)
        check, weights, anchor = OverwriteCheck(), torch.zeros(64), torch.zeros(64)
        copy, found = weights.clone(), False
        for _ in range(30):
            for _ in range(inner_steps):
                change = direction + noise * torch.randn(64, generator=generator)
                copy = copy + change
                weights = copy.clone() if overwrites else weights + change
                if check.awaits_steps:
                    found = found or check.stepped(weights)
            check.before(weights)
            anchor = anchor + outer_rate * share * inner_steps * direction
            weights = anchor.clone()
            check.agreed(weights)
        if overwrites and share * outer_rate == 1.0:
            continue  # the agreement is where the worker is: nothing is undone
        assert found is overwrites


class Signs(torch.optim.Optimizer):
    """Moves by the sign of the gradient, by less each time; keeps numbers that are no tensors.

    It counts in its groups, too, as Schedule-Free does.
    """

    def __init__(self, parameters: Any, lr: float) -> None:
        super().__init__(parameters, {"lr": lr, "k": 0})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            group["k"] += 1
            for parameter in group["params"]:
                state = self.state[parameter]
                state["count"] = state.get("count", 0) + 1
                state["scale"] = state.get("scale", 1.0) * 0.5
                change = parameter.grad.sign() * state["scale"] / state["count"] / group["k"]
                parameter.sub_(change, alpha=group["lr"])


def test_several_optimizers_and_their_numbers_move_to_another_worker() -> None:
    """After the same next step from the same state both models are equal, bit for bit."""
    torch.manual_seed(0)
    models = [nn.Linear(4, 3) for _ in range(2)]
    optimizers = [
        (Signs([model.weight], 0.1), torch.optim.Adam([model.bias], 0.1)) for model in models
    ]
    joined = [UserOptimizer(*own) for own in optimizers]

    def step(index: int) -> None:
        models[index].zero_grad()
        models[index](torch.arange(8.0).view(2, 4)).square().sum().backward()
        for optimizer in optimizers[index]:
            optimizer.step()

    for _ in range(3):
        step(0)
    models[1].load_state_dict(models[0].state_dict())
    state = joined[0].state_tensors()
    joined[1].load_state_tensors(state)
    assert optimizers[1][0].state[models[1].weight] == {"count": 3, "scale": 0.125}
    assert optimizers[1][0].param_groups[0]["k"] == 3
    for index in range(2):
        step(index)
    assert torch.equal(models[0].weight, models[1].weight)
    assert torch.equal(models[0].bias, models[1].bias)
    with pytest.raises(ConfigError, match="is of 2 optimizers, and `optimizer=` has 1"):
        UserOptimizer(optimizers[1][0]).load_state_tensors(state)


class Counts(torch.optim.Optimizer):
    """Has no learning rate and no state of any parameter, as some that adapt their steps."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": None, "k": 0, "train_mode": False})

    def step(self, closure: Any = None) -> None:
        assert self.param_groups[0]["train_mode"], "not in train mode"
        self.param_groups[0]["k"] += 1


def test_an_optimizer_may_count_in_its_groups_alone() -> None:
    """Beginning again sets the counter to 0, and leaves the mode that the loop has chosen."""
    models = [nn.Linear(2, 1) for _ in range(2)]
    optimizers = [Counts(model.parameters()) for model in models]
    mine, theirs = (UserOptimizer(own, model=m) for own, m in zip(optimizers, models, strict=True))
    optimizers[0].param_groups[0]["train_mode"] = True
    optimizers[0].step()
    theirs.load_state_tensors(mine.state_tensors())
    optimizers[1].step()
    assert optimizers[1].param_groups[0]["k"] == 2 and theirs.learning_rate == 0.0
    theirs.load_state_tensors({})
    optimizers[1].step()
    assert optimizers[1].param_groups[0]["k"] == 1


class Nested(torch.optim.SGD):
    """Gives its state in a mapping inside that of each parameter, as bitsandbytes does."""

    def state_dict(self) -> dict[str, Any]:
        own = super().state_dict()
        return {**own, "state": {i: {"inside": state} for i, state in own["state"].items()}}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        states = {i: state["inside"] for i, state in state_dict["state"].items()}
        super().load_state_dict({**state_dict, "state": states})


def test_a_state_may_have_tensors_in_a_mapping() -> None:
    models = [nn.Linear(2, 1) for _ in range(2)]
    optimizers = [Nested(model.parameters(), lr=0.1, momentum=0.9) for model in models]
    mine, theirs = (UserOptimizer(own, model=m) for own, m in zip(optimizers, models, strict=True))
    models[0](torch.ones(1, 2)).sum().backward()
    optimizers[0].step()
    mine.check()
    theirs.load_state_tensors(mine.state_tensors())
    for parameter in models[1].parameters():
        kept = optimizers[1].state[parameter]["momentum_buffer"]
        assert torch.equal(kept, torch.ones_like(parameter))


def test_moments_find_their_parameters_whatever_the_groups() -> None:
    """A Trainer has weights and biases in two groups, and a plain loop has them in one."""
    models = [nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3)) for _ in range(2)]
    for place, parameter in enumerate(models[0].parameters()):
        parameter.grad = torch.full_like(parameter, 1.0 + place)
    matrices = [p for p in models[1].parameters() if p.dim() == 2]
    vectors = [p for p in models[1].parameters() if p.dim() == 1]
    one = torch.optim.AdamW(models[0].parameters())
    two = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0.0}])
    one.step()
    state = UserOptimizer(one, model=models[0]).state_tensors()
    UserOptimizer(two, model=models[1]).load_state_tensors(state)
    for mine, theirs in zip(models[1].parameters(), models[0].parameters(), strict=True):
        assert torch.equal(two.state[mine]["exp_avg"], one.state[theirs]["exp_avg"])
    with pytest.raises(ConfigError, match=r"has '0.bias' in optimizer 0, which does not train it"):
        UserOptimizer(torch.optim.AdamW(matrices), model=models[1]).load_state_tensors(state)


class Plateau(torch.optim.lr_scheduler.ReduceLROnPlateau):
    def step(self, metrics: Any = 1.0, epoch: Any = None) -> None:
        super().step(metrics)


SCHEDULES: dict[str, Callable[[torch.optim.Optimizer], Any]] = {
    "cosine": lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20),
    "one cycle": lambda optimizer: torch.optim.lr_scheduler.OneCycleLR(
        optimizer, 0.4, total_steps=20
    ),
    "steps": lambda optimizer: torch.optim.lr_scheduler.MultiStepLR(optimizer, [3, 9]),
    "function": lambda optimizer: torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: 1 / (1 + step)
    ),
    "plateau": lambda optimizer: Plateau(optimizer, patience=2),
    "warm-up": lambda optimizer: torch.optim.lr_scheduler.SequentialLR(
        optimizer,
        [
            torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=4),
            torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 16),
        ],
        milestones=[4],
    ),
}


@pytest.mark.parametrize("kind", SCHEDULES)
def test_a_schedule_goes_on_at_another_worker(kind: str) -> None:
    """What a joiner gets by JSON in the middle leads to the donor's rates to the end."""
    optimizers = [
        torch.optim.AdamW(nn.Linear(2, 1).parameters(), lr=0.1, betas=(0.9, 0.99)) for _ in range(2)
    ]
    schedulers = [SCHEDULES[kind](optimizer) for optimizer in optimizers]
    schedules = [
        UserSchedule([scheduler], UserOptimizer(optimizer))
        for scheduler, optimizer in zip(schedulers, optimizers, strict=True)
    ]

    def rates(index: int, num_steps: int) -> list[Any]:
        seen = []
        for _ in range(num_steps):
            group = optimizers[index].param_groups[0]
            seen.append((group["lr"], group["betas"]))
            optimizers[index].step()
            schedulers[index].step()
        return seen

    rates(0, 7)
    schedules[1].load(json.loads(json.dumps(schedules[0].state())))
    assert rates(0, 12) == rates(1, 12)
    with pytest.raises(ConfigError, match="has 1 schedulers and 1 parameter groups"):
        UserSchedule([], UserOptimizer(optimizers[1])).load(schedules[0].state())


def test_a_run_that_begins_again_has_a_fresh_optimizer_and_schedule() -> None:
    """Otherwise this worker would be ahead in its schedule to the end."""
    model = nn.Linear(2, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
    own = engine_of(model, optimizer, scheduler=scheduler)
    num_samples: Any = torch.tensor(2)  # which no checkpoint could hold

    def train(num_steps: int) -> None:
        """Take part in a round, of which the others want no more after some steps."""
        with ThreadPoolExecutor(1) as network:
            asked = network.submit(own.proxy.train, own.replica, num_steps + 1)
            assert own.wait()
            for _ in range(num_steps):
                model(torch.ones(1, 2)).sum().backward()
                optimizer.step()
                scheduler.step()
                assert own.step(1.0, num_samples)
            own.end(EndOfPart())
            with pytest.raises(Stopped):
                asked.result()
        own._handoff.__init__()  # open again

    for _ in range(2):
        train(5)
        assert own.replica.steps_completed == 5
        assert json.dumps(own.replica.samples_completed) == "10"
        own.proxy.new_replicas(1)
        train(0)
        assert own.replica.steps_completed == own.replica.samples_completed == 0
        assert not any(own.any() for state in optimizer.state.values() for own in state.values())
        assert optimizer.param_groups[0]["lr"] == 0.1 and scheduler.last_epoch == 0


def test_two_weights_must_undo_several_averages_in_a_row() -> None:
    check, found = OverwriteCheck(), []
    for second_step in (0.1, 1.0, 0.1, 0.1, 0.1, 0.1):
        check.before(torch.zeros(2))
        check.agreed(torch.ones(2))
        found.append(any(check.stepped(torch.full((2,), at)) for at in (0.05, second_step)))
    assert found == [False] * 5 + [True]


def test_a_converged_model_that_undoes_a_rounding_error_has_overwritten_nothing() -> None:
    optimum, check = torch.tensor([2.7, 2.3]), OverwriteCheck()
    check.before(optimum)
    check.agreed(optimum.nextafter(torch.tensor(3.0)))
    assert not check.stepped(optimum) and not check.stepped(optimum)
    assert not check.is_over
