"""A real syncer without a learner on its machine, whose first weights come late or never."""

import asyncio
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.decoupled.updates.recovery import FETCHED_SNAPSHOTS
from gossamer.methods import RECOMMENDED
from gossamer.runtime.transfer.syncer_start import SyncerStart
from harnesses.joining import with_syncers

pytestmark = pytest.mark.extended

METHOD = gm.build_method(RECOMMENDED, {"fragments": 2})


@pytest.mark.parametrize("arrive", [True, False])
def test_it_merges_without_weights_and_saves_only_real_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arrive: bool
) -> None:
    states = []
    fetch = SyncerStart._fetch_small

    async def late(start: SyncerStart, piece: Any, state: Any) -> Any:
        states.append(state)
        weights = await fetch(start, piece, state)
        is_first = len(states) == 1  # which is then older than the other pieces
        while is_first and not (arrive and state.versions[piece.fragment] > weights.version):
            await asyncio.sleep(0.01)
        return weights

    def is_ready() -> bool:
        has_merged = bool(states) and bool(states[0].versions.all())
        return has_merged and not (arrive and syncer._pending)

    def work(worker: int) -> tuple[Tensor, dict[str, Any]]:
        model = nn.Linear(512, 1024, bias=False)  # large enough for partial merges
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with gm.join(
            address, method=METHOD, model=model, optimizer=optimizer, worker=worker
        ) as run:
            while not run.over:
                if not is_ready():
                    time.sleep(0.02 * run.steps_completed)
                optimizer.zero_grad()
                loss = model(torch.randn(4, 512)).square().mean()
                loss.backward()
                optimizer.step()
                run.step(loss)
        return model.weight.detach().flatten(), run.summary["records"]

    monkeypatch.setattr("gossamer.cluster.process.base.network_id", lambda: uuid.uuid4().hex)
    monkeypatch.setattr(SyncerStart, "_fetch_small", late)
    with (
        with_syncers(tmp_path, METHOD, 2, 3, deadline_s=60.0) as (address, (syncer,)),
        ThreadPoolExecutor(2) as threads,
    ):
        (first, records), (second, _) = threads.map(work, range(2))
    assert is_ready()
    assert torch.equal(first, second)
    assert arrive or FETCHED_SNAPSHOTS not in records  # the log begins with the weights' arrival
    assert torch.equal(states[0].point, first) == arrive
    assert bool(syncer._checkpoints.labels()) == arrive
