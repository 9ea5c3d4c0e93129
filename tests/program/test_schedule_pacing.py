"""A user's schedule follows the run, compared with the same schedule stepped by itself."""

import json
import warnings
from collections.abc import Callable
from fractions import Fraction
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as schedulers

import gossamer as gm
from gossamer.program.schedule.schedule_pacing import PacedSchedule
from gossamer.program.state.optimizer import UserOptimizer, UserSchedule
from harnesses.joining import coordinator
from harnesses.notices import noticed
from harnesses.schedule_kinds import HandWritten

STEPS = 20
KINDS: dict[str, Callable[[Any], Any]] = {
    "cosine": lambda own: schedulers.CosineAnnealingLR(own, STEPS),
    "lambda": lambda own: schedulers.LambdaLR(own, lambda step: 1 - step / STEPS),
    "one_cycle": lambda own: schedulers.OneCycleLR(own, 1.0, STEPS),
    "milestones": lambda own: schedulers.MultiStepLR(own, [2, 5, 9]),
    "restarts": lambda own: schedulers.CosineAnnealingWarmRestarts(own, 5),
    "sequence": lambda own: schedulers.SequentialLR(
        own, [schedulers.LinearLR(own), schedulers.ExponentialLR(own, 0.9)], [5]
    ),
    "chain": lambda own: schedulers.ChainedScheduler(
        [schedulers.LinearLR(own), schedulers.ExponentialLR(own, 0.9)]
    ),
}


class Loop:
    """A model with an optimizer and a scheduler."""

    def __init__(self, kind: str) -> None:
        self.model = nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.scheduler = KINDS[kind](self.optimizer)
        self.paced = PacedSchedule(UserSchedule([self.scheduler], UserOptimizer(self.optimizer)))

    def step(self) -> float:
        rate = self.optimizer.param_groups[0]["lr"]
        self.optimizer.step()
        self.scheduler.step()
        return rate


def rates_at(kind: str, positions: list[int]) -> Any:
    alone = Loop(kind)
    rates = [alone.step() for _ in range(STEPS)]
    return pytest.approx([rates[position] for position in positions])


@pytest.mark.matrix
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_schedule_waits_and_skips(kind: str, is_replaced: bool) -> None:
    positions = [0, 0, 0, 1, 1, 4, 4, 4, 5, 5, 12, 13, 19, 19, 19, 6, 7]
    loop, rates = Loop(kind), []
    for step, position in enumerate(positions):
        if is_replaced and position in (12, 13):  # by a joiner, or after a kill
            state = json.loads(json.dumps(loop.paced.state()))
            loop = Loop(kind)
            loop.paced.load(state, step)
        loop.paced.move_to(position)
        rates.append(loop.step())
        loop.paced.after_step()
    assert rates == rates_at(kind, positions)


def test_a_schedule_that_was_saved_without_a_position_goes_on_from_its_step() -> None:
    old, loop = Loop("cosine"), Loop("cosine")
    for _ in range(3):
        old.step()
    loop.paced.load(UserSchedule([old.scheduler], UserOptimizer(old.optimizer)).state(), 3)
    rates = []
    for position in (3, 8):
        loop.paced.move_to(position)
        rates.append(loop.step())
        loop.paced.after_step()
    assert rates == rates_at("cosine", [3, 8])


@pytest.mark.parametrize("is_late", [False, True])
def test_a_schedule_with_the_pace_of_release_0_6_goes_on(is_late: bool) -> None:
    old, loop = Loop("cosine"), Loop("cosine")
    for _ in range(6 - is_late):
        old.step()
    cadence = {"calls": 3 - is_late, "last_call": 2, "period": 1, "is_late": is_late}
    state = UserSchedule([old.scheduler], UserOptimizer(old.optimizer)).state()
    loop.paced.load(state | {"pace": {"position": 6, "steps": 3, "cadences": [cadence]}}, 3, 8)
    loop.paced.catch_up(None)
    loop.paced.before_step()
    rates = [loop.step()]
    loop.paced.after_step()
    loop.paced.move_to(10)
    assert [*rates, loop.step()] == rates_at("cosine", [8, 10])


def test_a_call_at_every_fifth_of_the_runs_steps_counts_once_if_that_step_repeats() -> None:
    loop = Loop("cosine")
    for number in range(40):
        loop.paced.before_step()
        if number // 2 % 5 == 4:
            loop.step()
        loop.paced.after_step()
        loop.paced.move_to((number + 1) // 2)
    assert loop.scheduler.last_epoch == 4


def test_a_scheduler_that_steps_the_optimizer_is_named_and_not_repeated(tmp_path: Path) -> None:
    class Stepping(HandWritten):
        def step(self) -> None:
            super().step()
            self.optimizer.step()

    loop = Loop("cosine")
    scheduler = Stepping(loop.optimizer, STEPS)
    with noticed("schedule_drifts", match="Stepping"):
        steps = skip(tmp_path, loop, lambda: scheduler.step(), 4, scheduler=scheduler)  # noqa: PLW0108
    assert scheduler.done == len(steps) == 8


class Skipping(gm.Method):
    """Does two steps of each round, as a straggler does."""

    name: ClassVar[str] = "skipping"

    def init(self, replica: Any) -> gm.MethodState:
        return gm.MethodState()

    async def run(self, ctx: Any, state: Any) -> None:
        async for _ in ctx.rounds(state):
            await ctx.train(2)
            ctx.replica.steps_completed += self.inner_steps - 2


def skip(folder: Path, loop: Loop, step: Callable[[], Any], rounds: int, **given: Any) -> list[Any]:
    method, rates = Skipping(inner_steps=5), []
    given |= {"model": loop.model, "optimizer": loop.optimizer, "folder": folder / "run"}
    with (
        coordinator(folder, method, workers=1, rounds=rounds, linger_s=0.0) as address,
        gm.join(address, method=method, **given) as run,
    ):
        while not run.over:
            rates.append(step())
            run.step(0.0)
    return rates


def test_a_scheduler_follows_skipped_steps_also_after_a_resume(tmp_path: Path) -> None:
    rates = []
    for rounds in (2, 4):
        loop = Loop("cosine")
        rates += skip(tmp_path, loop, loop.step, rounds, scheduler=loop.scheduler)
    assert rates == rates_at("cosine", [0, 1, 5, 6, 10, 11, 15, 16])


def test_a_scheduler_that_was_not_passed_follows_too(tmp_path: Path) -> None:
    loop = Loop("lambda")
    assert skip(tmp_path, loop, loop.step, 4) == rates_at("lambda", [0, 1, 5, 6, 10, 11, 15, 16])


def test_a_rate_computed_from_the_step_and_initial_lr_gets_no_warning(tmp_path, notices) -> None:
    model, method = nn.Linear(1, 1), Skipping(inner_steps=5)
    optimizer = torch.optim.SGD([{"params": model.parameters(), "initial_lr": 1.0}])
    (group,) = optimizer.param_groups
    with (
        coordinator(tmp_path, method, workers=1, rounds=4, linger_s=0.0) as address,
        gm.join(address, method=method, model=model, optimizer=optimizer) as run,
    ):
        while not run.over:
            group["lr"] = group["initial_lr"] * (1 - run.steps_completed / STEPS)
            optimizer.step()
            run.step(0.0)
    assert not notices.texts("schedule_drifts")


def test_a_scheduler_of_epochs_is_left_alone_and_named(tmp_path: Path) -> None:
    loop = Loop("milestones")
    with noticed("schedule_drifts", match="MultiStepLR.*run.progress"):
        skip(tmp_path, loop, loop.optimizer.step, 4, scheduler=loop.scheduler)
    assert loop.scheduler.last_epoch == 0


def test_a_joiner_follows_a_donor_whose_wrapper_steps_for_two_ranks() -> None:
    donor, loop = Loop("one_cycle"), Loop("one_cycle")
    for _ in range(3):
        donor.step()
        donor.scheduler.step()
        donor.paced.after_step()
    loop.paced.load(donor.paced.state(), 3, 6)
    loop.paced.change_clock(Fraction(1, 2))
    rates = [loop.step()]
    loop.paced.after_step()
    loop.paced.move_to(9)
    assert [*rates, loop.step()] == rates_at("one_cycle", [6, 9])


def test_a_replay_steps_a_warm_up_before_the_decay_that_followed_it() -> None:
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=1.0)
    decay = schedulers.ExponentialLR(optimizer, 0.5)
    warm_up = schedulers.LambdaLR(optimizer, lambda step: step / 4)
    paced = PacedSchedule(UserSchedule([warm_up, decay], UserOptimizer(optimizer)))
    for scheduler in [warm_up] * 4 + [decay] * 3:
        paced.before_step()
        optimizer.step()
        scheduler.step()
        paced.after_step()
    assert paced.replay()
    assert optimizer.param_groups[0]["lr"] == 0.5**3


def test_the_programs_own_warnings_are_not_shown_again_at_each_step() -> None:
    loop = Loop("cosine")
    with warnings.catch_warnings(record=True, action="default") as shown:
        for position in range(0, STEPS, 2):
            loop.paced.move_to(position)
            warnings.warn("a library's deprecation", FutureWarning, stacklevel=1)
            loop.step()
            loop.paced.after_step()
    assert len(shown) == 1
