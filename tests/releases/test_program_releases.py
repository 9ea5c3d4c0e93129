"""A program's stored files show with which release's rules its run goes on."""

from pathlib import Path
from typing import Any

import pytest

from gossamer.cluster.storage.selection import read_label
from gossamer.migrations.programs import (
    release_in_checkpoint,
    release_in_store,
    schedule_marks,
    store_marks,
)
from gossamer.utils.checkpoint_folders import complete

STORED = Path(__file__).parent / "stored"
OF_TODAY = {"method": {"began_with": "0.8.0"}}


@pytest.mark.parametrize(
    ("commit", "release"),
    [
        ("c930f9e8", "0.6.0"),
        ("6e5ac9aa", "0.7.0"),
        ("b6c101ea", "0.8.0"),
        ("1e1035d4", "0.9.0"),
        ("a3add8f8", "0.10.0"),
    ],
)
def test_a_stored_checkpoint_shows_its_release(commit: str, release: str) -> None:
    checkpoints = complete(STORED / commit / "stopped/worker-000").values()
    assert {release_in_checkpoint(read_label(folder)) for folder in checkpoints} == {release}


@pytest.mark.parametrize(
    ("schedule", "steps", "release"),
    [
        ({"schedulers": []}, 5, "0.5.0"),
        ({"schedulers": []}, 0, "0.8.0"),  # there is no schedule to keep yet
        ({"schedulers": [], **schedule_marks("0.5.0")}, 5, "0.5.0"),
        ({"schedulers": [], **schedule_marks("0.8.0")}, 5, "0.8.0"),
    ],
)
def test_a_schedule_keeps_its_release(schedule: dict[str, Any], steps: int, release: str) -> None:
    label = {"schedule": schedule, "steps_completed": steps, "settings": OF_TODAY}
    assert release_in_checkpoint(label) == release


def test_a_method_from_before_0_7_leaves_a_later_division_of_the_data_as_it_is() -> None:
    schedule = {"order": {"division": {"version": 1}}}
    label = {"schedule": schedule, "settings": {"method": {"began_with": "0.6.0"}}}
    assert release_in_checkpoint(label) == "0.7.0"


def test_a_store_keeps_its_release() -> None:
    assert release_in_store({}) == "0.5.0"
    assert release_in_store(store_marks("0.5.0")) == "0.5.0"
    assert release_in_store(store_marks("0.11.0")) == "0.11.0"
