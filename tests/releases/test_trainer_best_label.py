"""The labels of a Trainer's best weights open in today's form."""

from gossamer.stored.trainer_best import open_label


def test_a_first_label_keeps_its_record_and_gets_an_empty_history() -> None:
    first = {"run_id": "a", "record": {"score": 0.5}}
    assert open_label(first) == {**first, "version": 2, "since": 0, "saved": []}


def test_todays_label_keeps_its_history() -> None:
    label = {"version": 2, "run_id": "a", "record": {}, "since": 30, "saved": [[0.5, 40]]}
    assert open_label(label) == label
