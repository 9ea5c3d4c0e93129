"""Runs that continue with other settings, against schedules that PyTorch computes alone."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler as lr

import gossamer as gm
from gossamer.cluster.changes import check_changes
from gossamer.cluster.coordinator.agreements.step_offsets import StepOffsets
from gossamer.cluster.settings import CoordinatorSettings, check_given_rounds
from gossamer.errors import ConfigError
from gossamer.methods import Method
from gossamer.program.schedule.hyperparameters import Hyperparameters
from gossamer.program.schedule.schedule_pacing import PacedSchedule
from gossamer.program.state.optimizer import UserOptimizer, UserSchedule
from harnesses.joining import with_syncers
from harnesses.notices import noticed
from harnesses.tiers import scheduled

SCHEDULERS: dict[str, Callable[..., Any]] = {
    "cosine": lr.CosineAnnealingLR,
    "steps": lambda o, n: lr.MultiStepLR(o, [n // 5, n // 2]),
    "cycle": lambda o, n: lr.OneCycleLR(o, o.defaults["lr"], total_steps=n),
    "warm-up": lambda o, n: lr.SequentialLR(
        o, [lr.LinearLR(o, total_iters=3), lr.CosineAnnealingLR(o, n - 3)], [3]
    ),
}


class Program:
    def __init__(self, make: Callable[..., Any], rate: float, length: int, **more: Any) -> None:
        self.optimizer = torch.optim.AdamW(torch.nn.Linear(1, 1).parameters(), lr=rate, **more)
        self.group = self.optimizer.param_groups[0]
        self.scheduler = make(self.optimizer, length)
        own = UserOptimizer(self.optimizer)
        self.paced = PacedSchedule(UserSchedule([self.scheduler], own))
        self.values = Hyperparameters(own, self.paced)

    def rates(self, steps: int, *metric: float) -> list[float]:
        found = []
        for _ in range(steps):
            found.append(self.group["lr"])
            self.optimizer.step()
            self.scheduler.step(*metric)
        return found

    def load(self, other: Program) -> Any:
        schedule, values = json.loads(json.dumps([other.paced.state(), other.values.state()]))
        self.paced.load(schedule, 0)
        return values


@pytest.mark.matrix
@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize("make", SCHEDULERS.values(), ids=SCHEDULERS)
def test_a_change_holds_and_an_unchanged_program_is_none(make: Any, is_released: bool) -> None:
    first, same, away, again = (Program(make, 0.1, 20) for _ in range(4))
    edited = Program(make, 0.01, 40)
    expected = Program(make, 0.01, 40).rates(24)
    first.rates(6)
    saved = same.load(first)
    assert not same.values.resume(None if is_released else saved)
    edited.load(first)
    assert "optimizer.lr" in edited.values.resume(None if is_released else saved)
    assert same.rates(6) == first.rates(6)
    assert edited.rates(6) == pytest.approx(expected[6:12])
    if is_released:
        return
    assert "optimizer.lr" in away.values.follow(away.load(edited))
    assert away.rates(6) == pytest.approx(expected[12:18])
    assert not again.values.resume(again.load(away))
    assert again.rates(6) == pytest.approx(expected[18:])


def test_a_plateau_keeps_its_reductions_and_takes_other_betas() -> None:
    def make(optimizer: Any, _: int) -> Any:
        return lr.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)

    first, edited = Program(make, 0.1, 0), Program(make, 0.01, 0, betas=(0.5, 0.9))
    first.rates(3, 1.0)
    assert set(edited.values.resume(edited.load(first))) == {"optimizer.lr", "optimizer.betas"}
    assert (edited.group["lr"], edited.group["betas"]) == (pytest.approx(0.0025), (0.5, 0.9))
    restored = Hyperparameters(UserOptimizer(first.optimizer), first.paced)  # by its program
    assert not restored.resume(first.values.state())


def session(
    folder: Path, method: Method, rounds: int, rate: float, tokens: int | None = None
) -> tuple[list[float], dict[str, Any]]:
    """Train to the end; return the rates, and each change with its round."""
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    rates, changes = [], {}

    def note(kind: str, fields: dict[str, Any]) -> None:
        if kind == "settings_changed":
            changes.update({k: (fields["round"], *v) for k, v in fields["changes"].items()})

    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        loss = model(torch.ones(2)).square().sum()
        loss.backward()
        return loss

    with with_syncers(folder, method, 1, rounds, tokens=tokens) as (address, _):
        run = gm.join(address, method=method, model=model, folder=folder, events=note)
        scheduler = lr.CosineAnnealingLR(optimizer, run.num_steps)
        run.use(model, optimizer=optimizer, scheduler=scheduler)
        with run:
            while not run.over:
                rates.append(optimizer.param_groups[0]["lr"])
                if method.makes_own_steps:
                    run.step(closure)
                    scheduler.step()
                else:
                    loss = optimizer.step(closure)
                    scheduler.step()
                    run.step(loss, num_samples=1)
    return rates, changes


@pytest.mark.extended
@pytest.mark.parametrize(
    "kind", [gm.FactoredGossip, gm.DecoupledDiLoCo, *scheduled(gm.GASLoC, gm.LocalMixVR)]
)
def test_a_loop_continues_with_other_steps_codec_and_rate(kind: Any, tmp_path: Path) -> None:
    more = {"waits": True} if kind is gm.DecoupledDiLoCo else {}
    assert not session(tmp_path, kind(inner_steps=4, **more), 2, 0.01)[1]
    method = kind(inner_steps=6, codec="int8", **more)
    rates, changes = session(tmp_path, method, 4, 0.001)
    assert rates == pytest.approx(Program(lr.CosineAnnealingLR, 0.001, 20).rates(20)[8:])
    assert changes == {
        "method.inner_steps": (2, 4, 6),
        "method.codec": (2, "none", "int8"),
        "train.rounds": (2, 2, 4),
        "optimizer.lr": (2, 0.01, 0.001),
        "scheduler.T_max": (2, 8, 20),
    }
    _, changes = session(tmp_path, method, 6, 0.001)
    assert changes == {"train.rounds": (4, 4, 6), "scheduler.T_max": (4, 20, 32)}


@pytest.mark.extended
def test_an_asynchronous_loops_schedule_counts_its_longer_former_rounds(tmp_path: Path) -> None:
    session(tmp_path, gm.DecoupledDiLoCo(inner_steps=8), 2, 0.01)
    rates, _ = session(tmp_path, gm.DecoupledDiLoCo(inner_steps=4), 4, 0.01)
    assert rates == pytest.approx(Program(lr.CosineAnnealingLR, 0.01, 24).rates(24)[16:])


def counted_steps(folder: Path, *, inner_steps: int, rounds: int) -> list[int]:
    """Return the steps of an asynchronous program whose own length --rounds overrules."""
    method = gm.DecoupledDiLoCo(inner_steps=inner_steps)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    steps = []
    with with_syncers(folder, method, 1, rounds) as (address, _):
        run = gm.join(address, method=method, model=model, optimizer=optimizer, folder=folder)
        for step in run.steps(1000):
            steps.append(step)
            optimizer.zero_grad()
            loss = model(torch.ones(2)).square().sum()
            loss.backward()
            optimizer.step()
            run.step(loss)
    return steps


@pytest.mark.extended
@pytest.mark.parametrize("rounds", [4, 6])
def test_shorter_asynchronous_rounds_end_at_the_announced_step(tmp_path: Path, rounds: int) -> None:
    assert counted_steps(tmp_path, inner_steps=8, rounds=2) == list(range(16))
    with noticed() as notices:
        steps = counted_steps(tmp_path, inner_steps=4, rounds=rounds)
    assert steps == list(range(16, 4 * rounds))
    said = " ".join(notices.texts("length_overruled"))
    assert f"the run has {4 * rounds} steps" in said
    assert ("to go on, give more than 4" in said) == (not steps)


@pytest.mark.extended
def test_more_tokens_move_the_schedule_back(tmp_path: Path) -> None:
    method = gm.DecoupledDiLoCo(inner_steps=10, waits=True)
    session(tmp_path, method, 2, 0.01, tokens=20)
    rates, changes = session(tmp_path, method, 3, 0.01, tokens=120)
    assert changes["train.tokens"] == (2, 20, 120)
    assert rates[0] > 0.007  # a sixth of the cosine, not two thirds


@pytest.mark.parametrize(
    ("method", "name", "is_finished"),
    [
        ({"name": "gasloc"}, "topology", False),
        ({"name": "sgp"}, "inner_steps", False),
        ({"name": "local_mixvr", "schedule": "theory"}, "inner_steps", False),
        ({"name": "diloco"}, "inner_steps", True),
    ],
)
def test_an_impossible_change_is_named(method: Any, name: str, is_finished: bool) -> None:
    old, new = ({"method": method | {name: value}} for value in (1, 2))
    with pytest.raises(ConfigError, match=f"method.{name} was 1"):
        check_changes(old, new, has_syncers=False, is_finished=is_finished)


def test_later_rounds_are_refused_only_if_they_undo_a_divided_batch() -> None:
    def give_rounds(global_batch: str, program_step: int | None) -> None:
        configuration = {"method": {"name": "gasloc"}, "train": {"global_batch": global_batch}}
        saved = {
            "identity": {"configuration": configuration},
            "declarations": {"agreed": {"sites": [{"program_step": program_step}]}},
        }
        check_given_rounds(saved, configuration, remedy="leave --rounds out")

    give_rounds("keep", program_step=8)  # stays divided
    give_rounds("auto", program_step=None)  # was never divided
    with pytest.raises(ConfigError, match="the program's whole batch"):
        give_rounds("auto", program_step=8)


def test_the_steps_of_a_run_are_known_after_a_rollback_across_a_change(tmp_path: Path) -> None:
    def configuration(inner_steps: int) -> dict[str, Any]:
        return {"method": {"name": "diloco", "inner_steps": inner_steps}, "train": {}}

    stored: dict[str, Any] = {}
    back = [{"generation": 1000, "to_round": 3}]
    for old, new, done, rollbacks, steps in [
        (4, 6, 5, [], 5 * 4 + 5 * 6),
        (6, 6, 8, back, 3 * 4 + 7 * 6),
        (6, 2, 7, back, 3 * 4 + 4 * 6 + 3 * 2),
    ]:
        seats = [{"worker": 0, "role": "worker", "rounds_completed": done}]
        saved = {
            "identity": {"configuration": configuration(old)},
            "membership": {"seats": seats, "rollbacks": rollbacks},
            "step_offsets": stored,
        }
        settings = CoordinatorSettings(
            store=tmp_path, workers=1, rounds=10, deadline=1, configuration=configuration(new)
        )
        offsets = StepOffsets(settings, saved)
        assert 10 * new + offsets.of(0) == steps
        offsets.note_report(0, offsets.of(0))
        stored = offsets.dump()
