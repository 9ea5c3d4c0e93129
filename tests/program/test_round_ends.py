"""A round's end copies a large model's weights to the flat vector only if something needs them."""

import time
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import torch
from torch import nn

import gossamer as gm
from gossamer.cluster.process import worker
from gossamer.cluster.process.saving.checkpointer import Checkpointer
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.program.state.parameters import UserParameters
from gossamer.runtime.guard import updates
from gossamer.runtime.transfer.donor import Donor
from harnesses.joining import coordinator_and_syncers
from harnesses.polling import wait_until

pytestmark = pytest.mark.extended

H, ROUNDS, STEP = 4, 5, 2.0**-8


@pytest.mark.parametrize("is_foreseen", [True, False])
def test_only_saved_rounds_copy_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_foreseen: bool
) -> None:
    """A checkpoint that is not foreseen stands for a signal or a joiner within the round's end."""
    monkeypatch.setattr(updates, "_ESTIMATED_MIN", 0)
    monkeypatch.setattr(UserParameters, "_makes_views", False)  # as on a GPU
    if not is_foreseen:
        monkeypatch.setattr(WorkerProcess, "_hands_on", lambda *_: False)
    model = nn.ParameterList(torch.ones(500) for _ in range(4))
    copied_at: list[int] = []
    is_current: dict[int, bool] = {}
    take, snapshot = UserParameters.take_parameters, Checkpointer._snapshot

    def noted_take(values: UserParameters, slots: Any = None) -> None:
        if slots:
            copied_at.append(run.steps_completed)
        take(values, slots)

    def noted_snapshot(
        own: Checkpointer, replica: Any, state: Any, *more: Any, **named: Any
    ) -> Any:
        weights = torch.cat(list(model)).detach()
        is_current[state.rounds_completed] = torch.equal(replica.parameters, weights)
        return snapshot(own, replica, state, *more, **named)

    monkeypatch.setattr(UserParameters, "take_parameters", noted_take)
    monkeypatch.setattr(Checkpointer, "_snapshot", noted_snapshot)
    estimates = updates.UpdateGuard.estimates_round
    method = gm.DecoupledDiLoCo(
        inner_steps=H, fragments=2, outer_learning_rate=1.0, outer_momentum=0.0, merge="average"
    )
    had_copies: dict[int, bool] = {}

    def noted_estimates(guard: updates.UpdateGuard) -> bool:
        return had_copies.setdefault(run.steps_completed, estimates(guard))

    monkeypatch.setattr(updates.UpdateGuard, "estimates_round", noted_estimates)
    with coordinator_and_syncers(tmp_path, method, workers=1, rounds=ROUNDS) as address:
        run = gm.join(address, method=method, model=model, folder=tmp_path, checkpoint_every=3)
        with run:
            while not run.over:
                for parameter in model:
                    parameter.data += STEP
                if run.steps_completed == H + 1:  # the syncer has pulled, on any machine
                    letters = run._process._transport.letter_inbox
                    wait_until(lambda own=letters: own.newest_step((1, "pull", 0)) >= 0)
                time.sleep(0.1)
                run.step(1.0, num_samples=1)
    assert is_current[3]
    spared = [H * index for index in (1, 2, 4) if had_copies[H * index]]
    assert spared
    assert not set(spared) & set(copied_at)
    assert (torch.cat(list(model)) - (1 + H * ROUNDS * STEP)).abs().max() < STEP / 2


def test_a_joiner_that_is_not_foreseen_gets_the_present_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Every round's end leaves the weights in the model, whatever has been merged.
    monkeypatch.setattr(updates.UpdateGuard, "estimates_round", lambda _: True)
    monkeypatch.setattr(updates.UpdateGuard, "end_round", AsyncMock())
    monkeypatch.setattr(WorkerProcess, "_hands_on", lambda *_: False)
    monkeypatch.setattr(UserParameters, "_makes_views", False)
    model = nn.ParameterList(torch.ones(500) for _ in range(4))
    is_spared: dict[int, bool] = {}
    is_current: dict[int, bool] = {}

    def noted_pack(job: Any, replica: Any, state: Any, root: Any) -> None:
        weights = torch.cat(list(model)).detach()
        is_current[state.rounds_completed] = torch.equal(replica.parameters, weights)

    async def serve_joiner(donor: Donor, ctx: Any, state: Any, newest: Any) -> None:
        is_spared[state.rounds_completed] = ctx._parts._lacks_parameters
        await donor._pack(state)

    monkeypatch.setattr(worker, "pack_for_joiner", noted_pack)
    monkeypatch.setattr(Donor, "at_boundary", serve_joiner)
    method = gm.DecoupledDiLoCo(inner_steps=H, fragments=2)
    with (
        coordinator_and_syncers(tmp_path, method, workers=1, rounds=3) as address,
        gm.join(address, method=method, model=model) as run,
    ):
        while not run.over:
            for parameter in model:
                parameter.data += STEP
            run.step(1.0, num_samples=1)
    assert is_spared[1] and is_spared[2]  # also at a site without a folder
    assert is_current[1] and is_current[2]
