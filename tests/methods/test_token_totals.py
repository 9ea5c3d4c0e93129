"""The traffic of the token count that ends a run."""

from __future__ import annotations

import gossamer as gm
from gossamer.sim.listener import NullListener
from gossamer.tasks.toy import Quadratic


def test_totals_grow_with_the_learners_and_not_with_their_square() -> None:
    result = gm.simulate(
        method=gm.DecoupledDiLoCo(inner_steps=20),
        task=Quadratic(),
        training=gm.Training(workers=6, rounds=3, tokens=360),
        timing=gm.Timing(jitter=0.2),
        numerics="none",
        listener=NullListener(),
    )
    sent = result.ledger.by_kind()
    assert sent["total"] < 1.2 * sent["trained"]
    assert 360 <= result.summary["samples"] <= 360 + 2 * 6
