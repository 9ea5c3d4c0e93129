"""The update guard in simulated runs: what it drops, and what it leaves alone."""

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import torch
from torch import Tensor

import gossamer as gm
from gossamer.comm import outer_step
from gossamer.comm.state import set_progress
from gossamer.methods import METHODS, Method
from gossamer.runtime.guard.alarms import GUARD_EVENTS
from gossamer.runtime.guard.judge import is_guarded
from gossamer.runtime.guard.updates import UpdateGuard, distance
from gossamer.sim.faults import CrashAt, Faults, WildUpdate
from gossamer.sim.listener import NullListener
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.layout import BLOCK_VALUES, ParameterLayout
from gossamer.training.replica import Replica
from harnesses.shard_groups import shard_groups, sharded
from harnesses.toy_tasks import Quadratic

H, ROUNDS = 10, 10
SYSTEMS = ("diloco", "factored_gossip", "gasloc", "decoupled_diloco", "local_mixvr")
OTHERS = ("local_sgd", "streaming_diloco", "data_parallel")  # each is checked in another way


class Scaled(Quadratic):
    """A problem whose gradient noise is multiplied by a function of worker and step."""

    def __init__(self, factor: Callable[[int, int], float] = lambda worker, step: 1.0) -> None:
        super().__init__(noise=0.3)
        self._factor = factor

    def noise_at(self, worker: int, step: int) -> Tensor:
        return self._factor(worker, step) * super().noise_at(worker, step)


def run(method: str | Method, task: Quadratic | None = None, **more: Any) -> SimulationResult:
    """Return a run whose steps take a second."""
    method = METHODS[method](inner_steps=H) if isinstance(method, str) else method
    inner: dict[str, Any] = {} if method.makes_own_steps else {"optimizer": "sgd", "momentum": 0.5}
    usual: dict[str, Any] = {
        "workers": 3,
        "rounds": ROUNDS,
        "training": gm.Training(learning_rate=0.05, schedule="constant", clip_norm=0, **inner),
        "timing": gm.Timing(step_time=1.0),
        "listener": NullListener(),
    }
    return simulate(method=method, task=task or Scaled(), **usual | more)


def alarms(result: SimulationResult) -> list[tuple[str, int, int]]:
    events = [event for event in result.history if event["kind"] in GUARD_EVENTS]
    return [(event["kind"], event["worker"], event["round"]) for event in events]


def wild_at(start: float, **more: Any) -> Faults:
    return Faults(wild_updates=(WildUpdate(worker=1, start=start, scale=1e4),), **more)


def is_sound(result: SimulationResult) -> bool:
    return bool(result.summary["eval_loss"] < 1.0)


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize("name", SYSTEMS + OTHERS)
@pytest.mark.parametrize("step", [0, 5 * H + 2])
def test_a_bad_batch_at_the_faster_of_two_workers_is_dropped(name: str, step: int) -> None:
    task = Scaled(lambda *at: 1e6 if at == (1, step) else 1.0)  # it poisons the momentum too
    result = run(name, task, workers=2, timing=gm.Timing(step_time=1.0, speeds=(0.9, 1.0)))
    assert alarms(result) == [("update_rejected", 1, step // H + 1)]
    assert is_sound(result)


def test_without_the_guard_a_wild_update_spoils_the_run_and_that_is_said() -> None:
    task = Quadratic()
    result = run(gm.DiLoCo(inner_steps=H, update_guard=False), task, faults=wild_at(75))
    assert not is_sound(result)
    assert sorted(alarms(result)) == [("diverged", worker, 9) for worker in range(3)]


@pytest.mark.extended
@pytest.mark.parametrize("name", SYSTEMS)
def test_a_healthy_run_keeps_its_bits_and_times_and_takes_no_copy(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    end_round = UpdateGuard.end_round

    async def without_copy(self: UpdateGuard, *, is_handed_on: bool) -> None:
        assert self._own_copy is None
        await end_round(self, is_handed_on=is_handed_on)

    monkeypatch.setattr(UpdateGuard, "end_round", without_copy)
    more: dict[str, Any] = {
        "timing": gm.Timing(step_time=1.0, speeds=(1.0, 0.5, 2.0)),
        "training": gm.Training(learning_rate=0.05, warmup_steps=3 * H),
        "faults": Faults(
            crashes=(CrashAt(worker=0, start=45, return_after=5),), rejoin_moments="reset"
        ),
    }
    guarded = run(name, **more)
    monkeypatch.setattr("gossamer.runtime.worker.is_guarded", lambda method, replica: False)
    assert guarded.summary == run(name, **more).summary
    assert not alarms(guarded)


@pytest.mark.extended
@pytest.mark.parametrize("name", SYSTEMS)
def test_a_jump_at_all_workers_is_reported_and_kept(name: str) -> None:
    task = Scaled(lambda worker, step: 300.0 if step >= 5 * H else 1.0)
    result = run(name, task, timing=gm.Timing(step_time=1.0, speeds=(1.0, 0.9, 1.0)))
    found = {(kind, index) for kind, _, index in alarms(result) if kind != "diverged"}
    assert found == {("updates_jumped", 6)}


@pytest.mark.extended
@pytest.mark.parametrize("name", SYSTEMS)
def test_a_worker_whose_batches_get_ever_worse_leaves(name: str) -> None:
    task = Scaled(lambda worker, step: 1.12 ** max(0, step - 4 * H) if worker == 1 else 1.0)
    result = run(name, task, rounds=14)
    assert [alarm[:2] for alarm in alarms(result)] == [("update_rejected", 1)] * 3
    (lost,) = result.summary["lost"]
    assert lost["worker"] == 1 and "update_guard" in lost["reason"]
    assert is_sound(result)


@pytest.mark.parametrize("crashed", [(1,), (0, 1, 2)])
def test_the_first_update_after_a_restart_is_checked(crashed: tuple[int, ...]) -> None:
    crashes = tuple(CrashAt(worker=worker, start=35, return_after=2) for worker in crashed)
    wild = WildUpdate(worker=1, start=36, scale=4.0)  # too little for a worker without a history
    result = run(
        "local_sgd", faults=Faults(crashes=crashes, wild_updates=(wild,)), checkpoint_every=1
    )
    assert [alarm[:2] for alarm in alarms(result)] == [("update_rejected", 1)]


def test_a_resumed_simulation_drops_the_same_updates(tmp_path: Path) -> None:
    faults = Faults(wild_updates=tuple(WildUpdate(worker=1, start=at) for at in (25, 65)))
    whole = run("diloco", faults=faults, checkpoint_every=6, checkpoint_dir=tmp_path)
    resumed = run("diloco", faults=faults, resume=tmp_path)
    assert len(alarms(whole)) == 2 and alarms(resumed) == alarms(whole)
    assert resumed.summary["trace_hash"] == whole.summary["trace_hash"]


def test_a_run_of_an_earlier_release_gets_the_guard() -> None:
    layout = ParameterLayout.of(Quadratic().build())
    replica = Replica(0, layout, torch.zeros(16), torch.zeros(0), torch.zeros(0), None)
    assert is_guarded(gm.DiLoCo(), replica)
    saved = {"steps_completed": 1, "samples_completed": 1, "learning_rate": 0.1}
    set_progress(replica, saved | {"update_history": {"is_off": True, "peak": 2.0}})
    assert is_guarded(gm.DiLoCo(), replica) and replica.update_history == {"peak": 2.0}
    assert not is_guarded(gm.DiLoCo(update_guard=False), replica)


def test_one_value_of_a_long_vector_counts_however_large() -> None:
    base = torch.ones(1_000_001)
    vector = base.clone()
    vector[777_777] = 101
    assert distance(vector, base) == 100
    with shard_groups(2) as (group, _):
        assert distance(sharded(group, vector), sharded(group, base)) == 100
    vector[-1] = 3e38
    assert 1e18 < distance(vector, base) < torch.inf


async def test_a_copy_has_the_norm_of_all_its_blocks() -> None:
    slices = (slice(1, 4), slice(9, BLOCK_VALUES), slice(BLOCK_VALUES + 5, 3 * BLOCK_VALUES))
    anchor = torch.arange(3.0 * BLOCK_VALUES)
    values = torch.cat([anchor[piece] for piece in slices])
    values[[0, BLOCK_VALUES, -1]] += torch.tensor([3.0, 4.0, 12.0])
    ctx = Mock(recorder=None, compute_untaped=AsyncMock(side_effect=lambda work: work()))
    ctx.replica.update_scale = 1.0
    judge = Mock(suspects=AsyncMock(return_value=False))
    guard = UpdateGuard(ctx, None, Mock(update_base="anchor", anchor=anchor), judge)
    assert not await guard.suspects_copy(slices, values)
    judge.accept.assert_called_once_with(pytest.approx(13))
    values[-1] = torch.nan
    assert await guard.suspects_copy(slices, values)


async def test_checked_copies_give_the_norm_of_a_round_that_hands_nothing_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("gossamer.runtime.guard.updates._ESTIMATED_MIN", 0)
    anchor = torch.zeros(16)
    ctx = Mock(recorder=None, compute_untaped=AsyncMock(side_effect=lambda work: work()))
    ctx.replica = Mock(update_scale=1.0, parameters=anchor + torch.nan, buffers=anchor[:0])
    judge = Mock(suspects=AsyncMock(return_value=False))
    guard = UpdateGuard(ctx, None, Mock(update_base="anchor", anchor=anchor), judge)
    await guard.before_training(None, in_parts=True)
    for start, value in [(0, 7.0), (0, 3.0), (2, 4.0)]:  # a fragment's newest copy counts
        await guard.suspects_copy([slice(start, start + 2)], torch.tensor([value, 0.0]))
    await guard.end_round(is_handed_on=False)
    judge.accept.assert_called_with(pytest.approx(5 * 2))  # they are a quarter of the model
    assert not guard.estimates_round()


def test_clipping_names_the_worker() -> None:
    told: list[str] = []

    class Told(NullListener):
        def on_event(self, kind: str, fields: dict[str, Any]) -> None:
            told.append(fields.get("message", ""))

    method = gm.DiLoCo(inner_steps=H, update_guard=False, norm_ratio_max=10)
    run(method, faults=wild_at(45), listener=Told())
    assert any("worker 1" in line and "norm_ratio_max" in line for line in told)


@pytest.mark.extended
@pytest.mark.parametrize("name", SYSTEMS[:2])
def test_the_measured_update_is_the_outer_gradient_unless_it_is_dropped(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    subtract = Mock(wraps=outer_step._subtract)
    monkeypatch.setattr(outer_step, "_subtract", subtract)
    shared = run(name, Quadratic(), faults=wild_at(75))
    assert subtract.call_count == 3 + len(alarms(shared)) == 4  # and each worker's first round
    monkeypatch.setattr(UpdateGuard, "measured_update", lambda guard, start: None)
    assert shared.summary == run(name, Quadratic(), faults=wild_at(75)).summary
