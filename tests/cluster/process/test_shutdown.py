"""Which round a leaving worker cuts short, and the time that it announces."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from gossamer.cluster.process.saving.shutdown import Shutdown
from gossamer.core.units import format_duration
from harnesses.notices import Notices

ROUNDS, ROUND_S, INNER_STEPS = 10, 600, 100


@pytest.mark.parametrize(
    ("completed", "rounds_left", "has_data_order", "is_cut"),
    [
        (8, 1, True, True),
        (9, 1, True, False),  # no later round would train the rest
        (7, 2, True, False),
        (8, 1, False, False),
    ],
)
def test_a_round_is_cut_only_if_the_next_one_gets_its_rest(
    completed: int, rounds_left: int, *, has_data_order: bool, is_cut: bool, notices: Notices
) -> None:
    shutdown = Shutdown(
        progress=Mock(rounds_completed=completed),
        notices=Mock(),
        is_training=lambda: True,
        member=lambda: Mock(last_round=ROUNDS),
        second_signal_note="",
        round_s=ROUND_S,
    )
    replica = SimpleNamespace(rounds_passed=completed if has_data_order else None, cut_round=None)
    shutdown.hurry(replica, rounds_left, steps_done=0, inner_steps=INNER_STEPS)
    assert replica.cut_round == (completed if is_cut else None)
    needed_s = ROUND_S / INNER_STEPS if is_cut else rounds_left * ROUND_S
    assert notices.texts("stop_duration")[0].endswith(f"about {format_duration(needed_s)}")
