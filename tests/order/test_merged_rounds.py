"""When an asynchronous site's examples count as trained: once its syncer has merged their round."""

from __future__ import annotations

import pytest

from gossamer.order.account import Account
from gossamer.order.division import Batching, Division
from gossamer.order.messages import Claim
from gossamer.order.ranges import Ranges


@pytest.mark.parametrize(
    ("merged_steps", "counted"),
    [
        ((4, 8, 12), ([0], [1], [2])),
        ((3, 7, 11), ([], [0], [1])),
        ((0, 4, 8), ([], [0], [1])),
        ((0, 0, 12), ([], [], [0, 1, 2])),
        ((4, 4, 4), ([0], [], [])),
        ((0, 3, 3), ([], [], [])),
    ],
)
def test_a_round_counts_once_when_its_last_step_is_merged(
    merged_steps: tuple[int, ...], counted: tuple[list[int], ...]
) -> None:
    """Three rounds of four steps; the rounds that count at each boundary."""

    def examples(*rounds: int) -> Ranges:
        return Ranges.of([(4 * index, 4 * index + 4) for index in rounds])

    batching = Batching(12, (1,))
    claim = Claim(division=Division.of(batching), batching=batching, round=0, step=0, done=())
    account = Account(0, claim)
    for index, (steps, rounds) in enumerate(zip(merged_steps, counted, strict=True)):
        assert account.merged(examples(index), 4 * (index + 1), steps) == examples(*rounds)
    assert account.give_up_unmerged() == examples(*range(sum(map(len, counted)), 3))
