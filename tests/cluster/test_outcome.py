"""An ending keeps its kind on its way from a process to its supervisor, whatever its message."""

import subprocess
import sys
from pathlib import Path

import pytest

from gossamer import errors
from gossamer.cluster import outcome
from gossamer.cluster.outcome import Outcome
from gossamer.stored.runs import current_early_end


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(outcome.OUTCOME_VARIABLE, str(tmp_path / "outcome"))
    return tmp_path / "outcome"


@pytest.mark.parametrize(
    "kind",
    [
        *(errors.ConfigError, errors.ProgramChanged, errors.CoordinatorReplaced),
        *(errors.Interrupted, errors.Restarting, errors.Spoilt, errors.Undelivered),
    ],
)
def test_an_error_keeps_its_type(kind: type[errors.GossamerError], file: Path) -> None:
    outcome.report_outcome(*Outcome.of(kind("any: words\nat all")))
    error = outcome.read_outcome(file).error()
    assert type(error) is kind
    assert str(error).endswith("any: words at all")
    assert ("spoilt" in str(error)) == (kind is errors.Spoilt)


@pytest.mark.parametrize(
    ("line", "end"),
    [
        ("finished ", "finished"),
        ("finished the run restarts, for a rollback or with new settings", None),
        ("spoilt the model was not delivered to the coordinator (full)", "undelivered"),
        ("spoilt training has finished, but the model has not reached s3://a", "undelivered"),
        ("spoilt it diverged", "spoilt"),
    ],
)
def test_the_outcomes_of_earlier_releases_are_read(line: str, end: str | None, file: Path) -> None:
    file.write_text(f"\n{line}\n")
    found = outcome.read_run_end(file)
    assert (found and found.ending) == end


def test_an_unasked_early_end_of_an_earlier_release_has_no_reason() -> None:
    assert not current_early_end({"reason": "the loops of all sites have ended"})["reason"]
    assert current_early_end({"reason": "a plateau"})["reason"] == "a plateau"


def test_another_run_is_told_once(file: Path) -> None:
    assert not outcome.has_met_other_run(file)
    outcome.report_other_run()
    assert [outcome.has_met_other_run(file) for _ in range(2)] == [True, False]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("before", "expected"),
    [("", Outcome("refused", "no")), ("finished \n", Outcome("finished", "no", "refused_later"))],
)
def test_an_uncaught_refusal_needs_no_join(before: str, expected: Outcome, file: Path) -> None:
    file.write_text(before)
    program = "from gossamer.errors import ConfigError; raise ConfigError('no')"
    subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    assert outcome.read_outcome(file) == expected
