"""The labels of a Trainer's best weights open in today's form."""

from pathlib import Path

import pytest

from gossamer.errors import UnknownVersion
from gossamer.stored.programs import open_label

PATH = Path("best.safetensors")


def test_a_first_label_keeps_its_record_and_gets_an_empty_history() -> None:
    first = {"run_id": "a", "record": {"score": 0.5}}
    assert open_label(first, PATH) == {**first, "version": 2, "since": 0, "saved": []}


def test_todays_label_keeps_its_history() -> None:
    label = {"version": 2, "run_id": "a", "record": {}, "since": 30, "saved": [[0.5, 40]]}
    assert open_label(label, PATH) == label


def test_a_later_label_is_refused() -> None:
    with pytest.raises(UnknownVersion, match=r"best\.safetensors has schema 3"):
        open_label({"version": 3, "run_id": "a", "record": {}}, PATH)
