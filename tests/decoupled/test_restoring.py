"""A fragment's new owner gets the newest weights, and uses a link only if it has to."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import torch

from gossamer.decoupled import restoring
from gossamer.decoupled.letters import LOST
from gossamer.decoupled.messages import LogRequest, RestoreRequest

NEIGHBOUR = 0
REMOTE = 1


@pytest.mark.parametrize(
    ("remote_version", "sources"), [(6, [NEIGHBOUR]), (9, [NEIGHBOUR, REMOTE])]
)
def test_a_remote_learner_is_asked_only_for_merges_that_the_neighbour_lacks(
    monkeypatch: pytest.MonkeyPatch, remote_version: int, sources: list[int]
) -> None:
    messages = {
        sender: SimpleNamespace(sender=sender, step=20, version=version)
        for sender, version in [(NEIGHBOUR, 6), (REMOTE, remote_version)]
    }
    stored = []

    async def reply_of(learner: int, request: RestoreRequest, _: Any) -> list[Any]:
        return [] if isinstance(request, LogRequest) else [messages[learner]]

    async def put(_: Any, received: Any) -> None:
        stored.append(received.sender)
        weights.versions[0] = received.version

    ctx = SimpleNamespace(
        connected=lambda: [NEIGHBOUR, REMOTE],
        local_peers=lambda: [NEIGHBOUR],
        link_rate=lambda _: 1,
        spend=AsyncMock(),
    )
    weights = SimpleNamespace(
        versions=torch.tensor([LOST]), num_bytes=lambda _: 400, held=AsyncMock(return_value=())
    )
    monkeypatch.setattr(
        restoring, "announced", lambda *_: nullcontext(SimpleNamespace(advance=None))
    )
    shards = SimpleNamespace(awaits_copy=lambda _: False, version=lambda _: weights.versions[0])
    model = SimpleNamespace(
        updates=SimpleNamespace(weights=weights), shards=shards, put_restored=put
    )
    reports = SimpleNamespace(restore=reply_of)
    restorer = restoring.Restorer(ctx, model, reports, None, moves_fragments=True)
    part = SimpleNamespace(index=0, numel=100)
    assert asyncio.run(restorer.restore(part, list(messages.values())))
    assert stored == sources
    assert weights.versions[0] == remote_version
