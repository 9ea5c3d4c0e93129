"""The token count that ends a run, and its traffic."""

from unittest.mock import Mock

import pytest

import gossamer as gm
from gossamer.decoupled.messages import TokensTrained
from gossamer.decoupled.token_budget import Tally
from gossamer.sim.listener import NullListener
from harnesses.toy_tasks import Quadratic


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


@pytest.mark.parametrize(("is_late", "total"), [(False, 90), (True, 89)])
def test_a_dead_learners_last_report_does_not_count_at_its_return(
    is_late: bool, total: int
) -> None:
    letters: dict[tuple[int, str, int], Mock] = {}
    ctx = Mock(num_rounds=1)
    ctx.arrived = lambda: tuple(letters)
    ctx.poll = lambda *key: letters.pop(key, None)
    trained: dict[str, int] = {}
    tally = Tally(ctx, 1000, trained)

    def update(connected: list[int], tokens: int = 0) -> None:
        if tokens:
            letters[0, TokensTrained.kind, 0] = Mock(note=(tokens,))
        ctx.connected.return_value = connected
        tally.update()

    update([0], tokens=88)
    if is_late:
        update([])
    update([], tokens=89)
    update([0])
    update([0], tokens=1)
    assert sum(trained.values()) == total
