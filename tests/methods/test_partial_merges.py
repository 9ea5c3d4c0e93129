"""Simulated runs of the default method, on links that are too slow for frequent dense merges."""

from functools import cache
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.core.metrics import EFFECTIVE_STEPS, OVERWRITTEN_STEPS
from gossamer.decoupled.default.message_size import MessageSizes
from gossamer.decoupled.messages import Pull
from gossamer.decoupled.updates.downlink import UpdateSender
from gossamer.methods import PRESETS
from gossamer.sim.faults.settings import CrashAt, Faults, LeaveAt, Outage
from gossamer.sim.listener import NullListener
from gossamer.sim.network.letters import SimLetters
from gossamer.sim.network.settings import WorkerLink
from gossamer.sim.simulate import simulate
from gossamer.tasks.toy import PureNoise
from harnesses.accounts import AccountedDiLoCo
from harnesses.decoupled_runs import QUIET, mean, total
from harnesses.stops import assert_same, interrupted
from harnesses.tiers import scheduled
from harnesses.toy_tasks import TinyMLP

pytestmark = pytest.mark.extended

TASK = TinyMLP(128, 128, 72)
SETTINGS = PRESETS["recommended"][1] | {"fragments": 4}


def run(method: gm.Method | None = None, link: str = "50Mbit/s", **more: Any) -> Any:
    """Return a run in which a dense merge takes 66 steps."""
    given = {
        "task": TASK,
        "workers": 2,
        "rounds": 5,
        "timing": gm.Timing(step_time=1.0, parameters=10**9, ranks=8),
        "network": gm.Network(bandwidth=link),
        "training": gm.Training(learning_rate=0.003),
    }
    method = method or gm.DecoupledDiLoCo(**SETTINGS)
    return simulate(method=method, measure=QUIET, **given | more)


undisturbed = cache(run)


def loss_of(result: Any) -> float:
    model = TASK.build()
    model.load_state_dict(result.averaged)
    with torch.no_grad():
        return float(sum(TASK.loss(model, batch) for batch in TASK.eval_batches()))


@pytest.fixture
def pulls(monkeypatch: pytest.MonkeyPatch) -> list[Pull]:
    sent, sized = [], MessageSizes.sized
    monkeypatch.setattr(MessageSizes, "sized", lambda *a: sent.append(sized(*a)) or sent[-1])
    return sent


def test_merges_stay_frequent_and_the_last_has_all_work(caplog) -> None:
    result = undisturbed()
    assert "cannot carry" not in caplog.text
    dense = run(gm.DecoupledDiLoCo(**SETTINGS | {"codec": "ternary"}))
    assert mean(result, EFFECTIVE_STEPS) < 0.5 * mean(dense, EFFECTIVE_STEPS)
    assert total(result, "merged_tokens") == pytest.approx(4 * result.summary["samples"])
    assert total(result, "exact_updates") == 0
    assert result.summary["time_s"] < 150 + 2 * 66
    assert loss_of(result) < 1.1 * loss_of(dense)


def test_a_fast_link_is_dense_once_it_is_measured(pulls: list[Pull]) -> None:
    run(link="10Gbit/s", rounds=1, numerics="none")
    assert pulls[0].partial and len(pulls) > 12
    assert not any(pull.partial for pull in pulls[4:])


def test_sites_that_end_a_few_steps_apart_share_one_last_merge(pulls: list[Pull]) -> None:
    timing = gm.Timing(step_time=1.0, parameters=10**9, ranks=8, speeds=(1, 0.85))
    result = run(timing=timing, rounds=2, numerics="none")
    assert sorted(pull.part for pull in pulls if not pull.partial) == [0, 1, 2, 3]
    assert total(result, "merged_tokens") == pytest.approx(4 * result.summary["samples"])


def test_the_wait_for_the_last_merge_does_not_count_as_an_interval(pulls: list[Pull]) -> None:
    result = run(rounds=2, numerics="none")
    steps = [pull.step for pull in pulls if pull.part == 0 and pull.step <= 60]
    longest = max(later - earlier for earlier, later in pairwise(steps))
    assert mean(result, EFFECTIVE_STEPS) <= longest + 1


@pytest.mark.parametrize(("megabits", "is_precise"), [(1000, False), (4000, True)])
def test_the_sites_wait_only_briefly_for_a_precise_last_merge(
    megabits: int, is_precise: bool
) -> None:
    method = gm.DecoupledDiLoCo(**SETTINGS)
    result = run(method, f"{megabits}Mbit/s", rounds=2, numerics="none")
    int8_s = 8 * 10**9 / (megabits * 10**6)
    assert (mean(result, "last_merge_s") > int8_s) == is_precise


def test_a_slow_download_alone_makes_merges_partial(pulls: list[Pull]) -> None:
    links = [WorkerLink(worker=1, download="50Mbit/s")]
    run(network=gm.Network(bandwidth="10Gbit/s", workers=links), rounds=3, numerics="none")
    measured = [pull for pull in pulls if 50 < pull.step < 85]
    assert len(measured) >= 8
    assert all(pull.partial for pull in measured)


class Slopes(PureNoise):
    """A matrix whose gradient is constant for each worker, and of full rank."""

    def build(self) -> Any:
        layer = torch.nn.Linear(128, self.num_parameters // 128, bias=False)
        torch.nn.init.zeros_(layer.weight)
        return layer

    def train_batch(self, worker: int, step: int) -> torch.Tensor:
        return super().train_batch(worker, 0)

    def loss(self, model: Any, batch: torch.Tensor) -> torch.Tensor:
        return model.weight.flatten() @ batch


def test_sites_count_by_their_data_weights() -> None:
    task = Slopes(128 * 128)
    sgd = {"optimizer": "sgd", "schedule": "constant", "clip_norm": 0, "weight_decay": 0}
    training = gm.Training(learning_rate=1 / 150, data_weights=(0.75, 0.25), **sgd)
    method = gm.DecoupledDiLoCo(**SETTINGS | {"fragments": 2, "step_factor": "off"})
    moved = run(method, "100Mbit/s", task=task, training=training).averaged["weight"].flatten()
    first, second = (float(moved @ task.train_batch(worker, 0)) for worker in range(2))
    assert first / (first + second) == pytest.approx(0.75, abs=0.03)


class HalfFrozen(Slopes):
    """A matrix of zeros and other values, a scattered half of which get no gradient."""

    START = torch.randn(128, 128, generator=torch.Generator().manual_seed(0)).relu()
    FROZEN = (START == 0) | (START.T > 1.5)

    def build(self) -> Any:
        layer = super().build()
        layer.weight.data.copy_(self.START)
        return layer

    def loss(self, model: Any, batch: torch.Tensor) -> torch.Tensor:
        return (model.weight * ~self.FROZEN).flatten() @ batch


@pytest.mark.parametrize(
    ("link", "as_programs"), [("50Mbit/s", False), ("10Gbit/s", False), ("50Mbit/s", True)]
)
def test_only_weights_with_a_gradient_change(link: str, as_programs: bool) -> None:
    """The syncer of programs still lacks the weights, to which masks refer."""
    task = HalfFrozen(128 * 128)
    method = gm.DecoupledDiLoCo(**SETTINGS | {"fragments": 2})
    result = run(
        method,
        link,
        task=task,
        rounds=3,
        training=gm.Training(weight_decay=0),
        as_programs=as_programs,
    )
    has_changed = result.averaged["weight"] != task.START
    assert not has_changed[task.FROZEN].any()
    assert has_changed[~task.FROZEN].float().mean() > 0.4  # Adam's steps of two sites may cancel
    assert total(result, "exact_updates") == 0


class Regression(Slopes):
    """A matrix whose loss is its squared distance from one of full rank, with noisy gradients."""

    TARGET = torch.randn(128, 128, generator=torch.Generator().manual_seed(0))

    def train_batch(self, worker: int, step: int) -> torch.Tensor:
        return PureNoise.train_batch(self, worker, step)

    def loss(self, model: Any, batch: torch.Tensor) -> torch.Tensor:
        return (model.weight - self.TARGET - 0.1 * batch.view(128, 128)).square().sum()


def test_a_regression_loses_its_momentum_and_then_its_factors(
    monkeypatch, pulls: list[Pull]
) -> None:
    gains: list[int | None] = []
    take_step = UpdateSender.take_partial_step

    def noting_gains(sender: UpdateSender, *given: Any) -> Any:
        gains.append(given[-1].occasion.gain_percent_max)
        return take_step(sender, *given)

    monkeypatch.setattr(UpdateSender, "take_partial_step", noting_gains)
    method = gm.DecoupledDiLoCo(**SETTINGS | {"fragments": 2})
    training = gm.Training(learning_rate=0.2, weight_decay=0)
    run(method, "130Mbit/s", task=Regression(128 * 128), training=training)
    assert gains[0] is None
    assert gains.count(100) > len(gains) / 2
    ranks = [pull.form.rank for pull in pulls if pull.form]
    assert min(ranks[:10]) > 1 == ranks[-1]


def test_the_outer_momentum_goes_by_the_steps_of_a_sweep(monkeypatch) -> None:
    steps: list[int] = []
    take_step = UpdateSender.take_partial_step

    def noting_steps(sender: UpdateSender, *given: Any) -> Any:
        steps.append(given[-1].occasion.steps)
        return take_step(sender, *given)

    monkeypatch.setattr(UpdateSender, "take_partial_step", noting_steps)
    run(rounds=8, numerics="none")
    # A sweep has the bytes of a dense merge, and factors, which are at most 70 % of a payload.
    assert 66 < median(steps[-12:]) < 66 / 0.3


def test_few_cores_lower_the_rank(pulls: list[Pull]) -> None:
    timing = gm.Timing(step_time=1.0, parameters=2 * 10**9, ranks=8, syncer_cores=1)
    run(link="100Mbit/s", timing=timing, rounds=4, numerics="none")
    assert max(pull.form.rank for pull in pulls if 70 < pull.step < 110) < 16


def test_a_link_that_slows_down_and_recovers_is_followed(pulls: list[Pull], monkeypatch) -> None:
    send = SimLetters.send

    def slowly(letters: SimLetters, src: int, letter: Any, num_bytes: int) -> None:
        capacity = letters._network._paths.capacity
        first[:] = first or capacity
        is_slow = pulls and 60 < pulls[-1].step < 240
        capacity[:] = [rate // 5 if is_slow else rate for rate in first]
        send(letters, src, letter, num_bytes)

    first: list[int] = []
    monkeypatch.setattr(SimLetters, "send", slowly)
    run(link="350Mbit/s", rounds=14, numerics="none")
    for start, is_partial in (20, False), (200, True), (370, False):
        recent = [pull for pull in pulls if start <= pull.step < start + 40]
        assert len(recent) >= 8
        assert {bool(pull.partial) for pull in recent} == {is_partial}


def test_a_stopped_simulation_continues_bit_for_bit(tmp_path: Path) -> None:
    interrupted(run, tmp_path, 2)
    assert_same(run(resume=tmp_path), undisturbed())


DISTURBED = {
    "spread syncers": ({"syncers": 2, "syncers_at": "sites"}, Faults()),
    "a drain": ({}, Faults(leaves=[LeaveAt(worker=1, start=80)])),
    "an outage": ({}, Faults(outages=[Outage(worker=1, start=60, duration=20)])),
    "a lost site": ({}, Faults(crashes=[CrashAt(worker=1, start=105)])),
    "a killed syncer": ({}, Faults(crashes=[CrashAt(worker=2, start=105, return_after=5)])),
}


@pytest.mark.parametrize(
    "case", ["spread syncers", "a drain", "a killed syncer", *scheduled("an outage", "a lost site")]
)
def test_each_token_counts_once_and_the_model_is_good(case: str) -> None:
    settings, faults = DISTURBED[case]
    method = AccountedDiLoCo(**SETTINGS | settings)
    result = run(method, faults=faults)
    method.accounts.check(result)
    assert total(result, OVERWRITTEN_STEPS) == 0 or case == "an outage"
    assert (total(result, "lost_tokens") > 0) == (case == "a lost site")
    assert loss_of(result) < 1.5 * loss_of(undisturbed())


@pytest.mark.parametrize("case", ["plain", *scheduled("own data", "lost weights")])
def test_a_site_catches_up_after_an_outage_while_the_others_merge(
    case: str, pulls: list[Pull], monkeypatch
) -> None:
    send = SimLetters.send
    to_lose = {"exact"} if case == "lost weights" else set()

    def lossy(letters: SimLetters, src: int, letter: Any, num_bytes: int) -> None:
        if letter.tag.kind not in to_lose:
            send(letters, src, letter, num_bytes)
        to_lose.discard(letter.tag.kind)

    monkeypatch.setattr(SimLetters, "send", lossy)
    events = []
    monkeypatch.setattr(NullListener, "on_event", lambda _, *event: events.append(event))
    training = gm.Training(workers=3, data_weights=(1, 1, 1) if case == "own data" else None)
    # The exact weights of one fragment take over three merges' time, even on a free link.
    faults = Faults(outages=[Outage(worker=2, start=30, duration=100)])
    result = run(
        link="200Mbit/s", workers=3, rounds=25, training=training, faults=faults, numerics="none"
    )
    assert total(result, "replayed_updates") >= 4 * 4
    assert total(result, "fetched_snapshots") == 0
    assert any(fields.get("code") == "transfer" for _, fields in events)
    afterwards = [pull for pull in pulls if 200 < pull.step < 740]
    assert all(pull.partial for pull in afterwards)
    assert max(later.step - pull.step for pull, later in pairwise(afterwards)) < 15
    assert total(result, "merged_tokens") > 0.75 * 4 * result.summary["samples"]
