"""The update guard around users' loops, whose peers' norms come from a real coordinator."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import torch
from torch import nn

import gossamer as gm
from gossamer.errors import RunFailed
from gossamer.methods import METHODS, Method
from gossamer.runtime.guard.alarms import GUARD_EVENTS
from gossamer.runtime.guard.judge import Judge
from gossamer.runtime.progress import Progress
from harnesses.engines import engine_of
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.tiers import scheduled

H, ROUNDS = 10, 8

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


def train(
    folder: Path,
    method: Method,
    *,
    bad_step: int | None = None,
    rate: Callable[[int], float] = lambda step: 0.02,
    dtype: torch.dtype = torch.float32,
) -> tuple[list[tuple[str, int]], float]:
    """Return the alarms of two loops, and the largest value in their models and optimizers."""
    alarms: list[tuple[str, int]] = []
    in_step = threading.Barrier(2, timeout=PATIENCE_S)  # learners do not wait for each other

    def loop(worker: int) -> float:
        model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1)).to(dtype)
        optimizer = torch.optim.SGD(model.parameters(), lr=rate(0), momentum=0.5)
        data = torch.Generator().manual_seed(worker)
        for parameter in model.parameters():
            nn.init.uniform_(parameter, -0.5, 0.5, generator=data)

        def note(kind: str, fields: dict[str, Any]) -> None:
            if kind in GUARD_EVENTS:
                alarms.append((kind, worker))

        with gm.join(
            address, method=method, model=model, optimizer=optimizer, worker=worker, events=note
        ) as run:
            while not run.over:
                in_step.wait()
                x = torch.randn(32, 8, generator=data).to(dtype)
                x *= 1e5 if (worker, run.steps_completed) == (1, bad_step) else 1
                optimizer.param_groups[0]["lr"] = rate(run.steps_completed)
                optimizer.zero_grad()
                loss = (model(x).squeeze(1) - x[:, 0]).square().mean()
                loss.backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1e4)  # it stays finite
                optimizer.step()
                run.step(loss, num_samples=32)
        moments = [state["momentum_buffer"] for state in optimizer.state.values()]
        return max(float(own.abs().max()) for own in (*model.state_dict().values(), *moments))

    with (
        coordinator_and_syncers(folder, method, workers=2, rounds=ROUNDS) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        return alarms, max(threads.map(loop, range(2)))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "bad_step", "dtype"),
    [
        ("diloco", 3, torch.float32),
        ("decoupled_diloco", 43, torch.bfloat16),  # only fragments of such a model are copied
        *scheduled(("gasloc", 63, torch.float32)),
    ],
)
def test_a_bad_batch_leaves_no_trace_in_weights_buffers_or_optimizer(
    tmp_path: Path, name: str, bad_step: int, dtype: torch.dtype
) -> None:
    alarms, largest = train(tmp_path, METHODS[name](inner_steps=H), bad_step=bad_step, dtype=dtype)
    assert alarms == [("update_rejected", 1)]
    assert largest <= H * ROUNDS  # the count of batches


@pytest.mark.extended
def test_the_restart_of_a_schedule_raises_no_alarm(tmp_path: Path) -> None:
    def rate(step: int) -> float:
        return 1e-5 if H <= step < 6 * H else 0.02

    assert not train(tmp_path, gm.DiLoCo(inner_steps=H), rate=rate)[0]


@pytest.mark.extended
def test_a_run_that_explodes_at_all_sites_from_the_start_fails(tmp_path: Path) -> None:
    with pytest.raises(RunFailed, match="diverged"):
        train(tmp_path, gm.DiLoCo(inner_steps=H), rate=lambda step: 5.0)


def test_a_first_example_with_a_loss_near_0_is_no_measure(tmp_path: Path) -> None:
    method = gm.DiLoCo(inner_steps=H)
    with (
        coordinator_and_syncers(tmp_path, method, workers=1, rounds=3) as address,
        gm.join(address, method=method, model=nn.Linear(1, 1)) as run,
    ):
        while not run.over:
            run.step(1.0 if run.steps_completed else 1e-6, num_samples=1)
    assert not run.summary["failure"]


@pytest.mark.parametrize(("loop_steps", "is_suspect"), [(H, True), (16 * H, False)])
def test_an_update_may_grow_with_the_steps_done_for_absent_sites(
    loop_steps: int, is_suspect: bool
) -> None:
    replica = engine_of(nn.Linear(1, 1)).replica
    replica.update_history = {"recent": [1.0] * 3, "rates": [0.1] * 3, "learning_rate": 0.1}
    method, spec = gm.DiLoCo(inner_steps=H), Mock(num_rounds=ROUNDS)
    judge = Judge(method, spec, replica, 3, progress=Progress(), board=Mock(), emit=Mock())
    replica.steps_completed, replica.learning_rate, replica.rate_sum = H, 0.1, 0.1 * loop_steps
    judge.note_steps(loop_steps)
    judge.note_losses(1.0 * loop_steps, loop_steps)
    assert asyncio.run(judge.suspects(16.0, AsyncMock(return_value=100.0))) == is_suspect
