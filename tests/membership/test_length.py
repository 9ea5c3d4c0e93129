"""The rounds that a program's length needs."""

import pytest

from gossamer.errors import ConfigError
from gossamer.runtime.membership.protocol import Length, Reached
from gossamer.runtime.membership.spec import rounds_for


@pytest.mark.parametrize(
    ("length", "reached", "rounds"),
    [
        ({"steps": 95}, None, 10),
        ({"steps": 95, "pace": "long_last_round"}, None, 9),
        ({"steps": 95}, Reached(round=10, step=95), 10),
        ({"steps": 100}, Reached(round=10, step=95), 11),
        ({"steps": 100, "pace": "asynchronous"}, Reached(round=10, step=95), 11),
        ({"steps": 100, "pace": "asynchronous"}, Reached(round=20, step=40), 26),  # H was 2
        ({"steps": 100}, Reached(round=2, step=50), 7),  # H was 25
        ({"steps": 100, "epochs": 2}, Reached(round=6, step=60, epoch_steps=100), 13),  # 30% done
    ],
)
def test_rounds_are_those_done_and_those_of_the_remaining_steps(length, reached, rounds):
    assert rounds_for(Length(**length, inner_steps=10), reached) == rounds


def test_a_length_that_cannot_be_trained_is_refused():
    with pytest.raises(ConfigError, match=r"asks for 30 steps, and the run has done 40"):
        rounds_for(Length(steps=30, inner_steps=10), Reached(round=4, step=40))
    with pytest.raises(ConfigError, match="whole round of 10"):
        rounds_for(Length(steps=9, inner_steps=10, pace="long_last_round"))
