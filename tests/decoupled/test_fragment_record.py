"""A fragment's states, and its record in a checkpoint."""

import re
from itertools import product
from pathlib import Path

import pytest
import torch

from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.messages import Pull
from gossamer.decoupled.updates.fragment_record import FragmentRecord, State, Work
from gossamer.errors import InvariantViolated


def test_only_the_documented_transitions_are_allowed() -> None:
    text = (Path(__file__).parents[2] / "ARCHITECTURE.md").read_text()
    documented = dict(re.findall(r"^\| \*([a-z ]+)\* \|.*\|(.*)\|$", text, re.MULTILINE))
    for before, after in product(State, State):
        record = FragmentRecord(0)
        record.state = before
        if f"*{after.value}*" in documented[before.value]:
            record.enter(after)
            assert record.state is after
        else:
            with pytest.raises(InvariantViolated, match=f"{before.value} to {after.value}"):
                record.enter(after)


def test_a_checkpoint_gives_each_record_back_in_its_state() -> None:
    records = [
        FragmentRecord(0, update_step=8, first_pull_step=4, carried_steps=0),
        FragmentRecord(1, pull=Pull(sender=2, step=9, part=1, version=5, delay_max=3)),
        FragmentRecord(2, answered_at=7, sent=Work(3, 48, 1.5)),
        FragmentRecord(3, unusable_step=6, needs_weights=True),
    ]
    vectors = "anchor", "steps", "tokens", "versions", "pulled", "heard", "asked"
    state = LearnerState(**{name: torch.zeros(4, dtype=torch.int64) for name in vectors})
    state.store(records)
    assert (state.owed, state.sent) == ({"1": [2, 9, 5, 3]}, {"2": [3, 48, 1.5]})
    assert list(map(vars, state.records())) == list(map(vars, records))
    states = [record.state.value for record in records]
    assert states == ["training", "requested", "sent", "needs weights"]
