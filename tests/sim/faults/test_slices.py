"""Batches shrink while slices of a worker are away, and so do their weights in merges."""

from typing import Any

import pytest
from torch import Tensor, nn

from gossamer.errors import ConfigError
from gossamer.methods import DataParallel, DiLoCo, Method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.chaos import YEAR_S, Chaos, Stops
from gossamer.sim.faults.settings import Faults
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses.accounts import AccountedDiLoCo
from harnesses.toy_tasks import TinyMLP

S = 1_000_000_000
BATCH, SLICES, M, ROUNDS, H = 16, 4, 2, 6, 8
# A chip of a worker fails every 40 s or so, and is away for 30 s.
CHAOS = Chaos(chips=M * YEAR_S / 40, shrink=2, grow=1, notice=0, chips_return=30, slices=SLICES)


class Weighed(TinyMLP):
    """Notes the size of each batch that is trained on."""

    def __init__(self) -> None:
        super().__init__(batch_size=BATCH)
        self.trained: list[int] = []

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if model.training:
            self.trained.append(len(batch[0]))
        return super().loss(model, batch)


def run(method: Method, task: TinyMLP, chaos: Chaos = CHAOS, **more: Any) -> SimulationResult:
    return simulate(
        method=method, task=task, workers=M, rounds=ROUNDS, timing=Timing(step_time=2.0),
        training=Training(learning_rate=0.02), faults=Faults(chaos=chaos), measure=Measure(every=0),
        **more,
    )  # fmt: skip


@pytest.mark.extended
@pytest.mark.parametrize("method", [DiLoCo(inner_steps=H), DataParallel(inner_steps=H)])
def test_batches_are_as_large_as_what_is_there(method: Method) -> None:
    task = Weighed()
    result = run(method, task)
    assert len(task.trained) == M * ROUNDS * H
    assert {BATCH, BATCH * 3 // 4} <= set(task.trained) <= {4, 8, 12, 16}
    assert result.summary["samples"] == sum(task.trained)
    whole = run(method, TinyMLP(batch_size=BATCH), CHAOS.model_copy(update={"slices": None}))
    assert whole.summary["samples"] == M * ROUNDS * H * BATCH
    assert whole.summary["time_s"] == result.summary["time_s"]


def test_merges_weigh_the_tokens_that_were_trained() -> None:
    method, task = AccountedDiLoCo(inner_steps=H, fragments=2, due_steps=1), Weighed()
    result = run(method, task)
    method.accounts.check(result)
    assert result.summary["samples"] == sum(task.trained) < M * ROUNDS * H * BATCH
    merged = {share.tokens for share in method.accounts.shares}
    assert any(tokens % BATCH for tokens in merged)


def test_a_slice_is_away_from_the_stop_that_drops_it_to_the_one_that_takes_it_in() -> None:
    rare = Chaos(chips=YEAR_S / 5000, shrink=2, grow=1, notice=0, chips_return=30, slices=SLICES)
    stops = Stops(rare, 1, seed=1, worker=0)
    found = stops.overlapping(0, 50_000 * S)
    shrinks = [stop for stop in found if stop[1] - stop[0] == 2 * S]
    lonely = [s for s in shrinks if sum(abs(s[0] - other[0]) < 99 * S for other in shrinks) == 1]
    assert len(lonely) > 3
    for start, end, _ in lonely:
        back = start + 30 * S
        assert stops.slices_at(start - 1) == (4, 4)
        assert stops.slices_at(end) == stops.slices_at(back - 1) == (3, 4)
        assert stops.slices_at(back) == stops.slices_at(back + S) == (4, 4)


def test_what_cannot_shrink_is_refused() -> None:
    odd = CHAOS.model_copy(update={"slices": 3})
    with pytest.raises(ConfigError, match="16 samples of a step cannot be divided among 3 slices"):
        run(DiLoCo(inner_steps=H), TinyMLP(batch_size=BATCH), odd)
    with pytest.raises(ConfigError, match="leave one of the two out"):
        run(DiLoCo(inner_steps=H), TinyMLP(batch_size=BATCH), batched=True)
    with pytest.raises(ConfigError, match="set grow"):
        Chaos(chips=1e6, grow=0, slices=2)


def test_each_worker_has_batches_of_its_own_size() -> None:
    task = Weighed()
    training = Training(learning_rate=0.02, batch_sizes=(BATCH, 4), workers=M)
    method = AccountedDiLoCo(inner_steps=H, fragments=2, due_steps=1)
    result = simulate(method=method, task=task, rounds=ROUNDS, training=training)
    method.accounts.check(result)
    assert sorted(task.trained) == [4] * ROUNDS * H + [BATCH] * ROUNDS * H
    assert result.summary["samples"] == sum(task.trained)
    sizes: Any = ["16", "4"]  # as `--set train.batch_sizes=16+4` gives them
    assert Training(workers=2, batch_size=8, batch_sizes=sizes).batch_size == 16
    with pytest.raises(ConfigError, match=r"2 numbers above 0 .* got \[4\]"):
        Training(workers=2, batch_sizes=(4,))
    with pytest.raises(ConfigError, match="both change the size"):
        simulate(method=method, task=task, training=training, faults=Faults(chaos=CHAOS))
