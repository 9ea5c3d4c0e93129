"""Tapes of models with a million parameters have an event for each call of `Context.compute`."""

from __future__ import annotations

from typing import Any

import pytest

import gossamer as gm
from gossamer.runtime.context import WorkerContext
from gossamer.tasks.toy import TinyMLP

# Worker 0's calls of compute (c) and recv (r) in one round, with release b94ab781.
RELEASED = {
    ("diloco", "none"): "ccccrccccrcccrccc",
    ("diloco", "int8"): "cccccrccccrcccrccc",
    ("factored_gossip", "none"): "cccrcrccccrccccccrcccc",
    ("factored_gossip", "int8"): "ccccrcrccccrccccccrcccc",
    ("gasloc", "none"): "ccrccrccc",
    ("local_sgd", "int8"): "ccccccrcccrcccrcc",
}


@pytest.mark.parametrize(("name", "codec"), RELEASED)
def test_a_round_has_the_events_of_released_tapes(
    name: str, codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []

    def note(call: str) -> None:
        real = getattr(WorkerContext, call)

        async def noted(ctx: WorkerContext, *args: Any, **kwargs: Any) -> Any:
            if ctx.worker == 0:
                calls.append(call[0])
            return await real(ctx, *args, **kwargs)

        monkeypatch.setattr(WorkerContext, call, noted)

    note("compute")
    note("recv")
    # Released tapes are replayed without the update guard.
    method = gm.build_method(name, {"inner_steps": 4, "codec": codec, "update_guard": False})
    gm.simulate(method=method, task=TinyMLP(num_hidden=128), workers=2, rounds=1)
    assert "".join(calls) == RELEASED[name, codec]
