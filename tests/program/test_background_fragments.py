"""A large learner checks, encodes and decodes during its steps, and sends nothing spoilt."""

import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.process import base, trainer
from gossamer.comm.context import Outgoing
from gossamer.errors import NonFiniteError
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.guard import updates
from gossamer.training.layout import BLOCK_VALUES
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.tiers import scheduled

pytestmark = pytest.mark.extended

H, ROUNDS, STEP = 6, 5, 2.0**-10


@pytest.fixture(autouse=True)
def answers(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Tensor, bool]]:
    """Treat the model as large; each answer's payload, and whether it left during a step."""
    monkeypatch.setattr(trainer, "LARGE_MODEL_BYTES", 0)
    monkeypatch.setattr(base, "LONG_VECTOR", 0)
    monkeypatch.setattr(updates, "_ESTIMATED_MIN", 0)
    found, dispatch = [], WorkerContext.dispatch_letter

    def noted(ctx: WorkerContext, letter: Outgoing) -> None:
        if letter.tag.kind == "fragment":
            found.append((letter.payload.clone(), ctx.progress.trainings > 0))
        dispatch(ctx, letter)

    monkeypatch.setattr(WorkerContext, "dispatch_letter", noted)
    return found


def learn(
    folder: Path, spoil: Callable[[int, Tensor], object] = lambda *_: None, **settings: Any
) -> tuple[Tensor, dict[str, Any]]:
    """Add `STEP` to all weights in each step; a merge returns the values that were pulled."""
    method = gm.DecoupledDiLoCo(
        inner_steps=H, fragments=2, outer_learning_rate=1.0, outer_momentum=0.0, merge="average",
        **settings,
    )  # fmt: skip
    model = nn.ParameterList(torch.ones(BLOCK_VALUES // 2 + 8) for _ in range(4))
    with (
        coordinator_and_syncers(folder, method, workers=1, rounds=ROUNDS) as address,
        gm.join(address, method=method, model=model, checkpoint_every=0) as run,
    ):
        while not run.over:
            for parameter in model:
                parameter.data += STEP
                spoil(run.steps_completed, parameter.data)
            # The syncer has pulled, and then merged, on any machine.
            if kind := {H + 1: "pull", H + 4: "update"}.get(run.steps_completed):
                until_s = time.monotonic() + PATIENCE_S
                letters = run._process._transport.letter_inbox
                while letters.newest_step((1, kind, 0)) < 0 and time.monotonic() < until_s:
                    time.sleep(0.01)
            time.sleep(0.03)
            run.step(1.0, num_samples=1)
    return torch.cat(list(model)).detach(), run.summary


@pytest.mark.parametrize("codec", ["int8", *scheduled("none")])
def test_answers_leave_during_steps_and_no_step_is_lost(
    tmp_path: Path, answers: list[tuple[Tensor, bool]], codec: str
) -> None:
    weights, summary = learn(tmp_path, codec=codec, codec_down=codec)
    assert (weights - (1 + H * ROUNDS * STEP)).abs().max() < STEP / 2
    assert summary["records"]["discarded_tokens"]["mean"] == 0
    assert any(is_during_step for _, is_during_step in answers)


def test_an_outlier_never_reaches_the_syncer(
    tmp_path: Path, answers: list[tuple[Tensor, bool]], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def rejects(judge: object, norm: float, weights_norm: object) -> bool:
        return norm > 1e4  # a lone worker has no peers to differ from

    monkeypatch.setattr(updates.Judge, "rejects", rejects)
    weights, _ = learn(tmp_path, lambda step, own: step == 2 * H and own[5000].add_(1e6))
    assert max(float(payload.max()) for payload, _ in answers) < 2
    assert 1 < weights.min() <= weights.max() < 1 + H * ROUNDS * STEP


def test_a_value_that_is_not_finite_ends_the_learner_unsent(
    tmp_path: Path, answers: list[tuple[Tensor, bool]]
) -> None:
    with pytest.raises(NonFiniteError):
        learn(tmp_path, lambda step, own: step >= 2 * H and own[5000].fill_(math.nan))
    assert all(payload.isfinite().all() for payload, _ in answers)
