"""`write_results` replaces only its own model, and tells of one that it could not write."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from gossamer.launch.results import Export, write_results
from harnesses.notices import Notices
from harnesses.ssh_hosts import put


def exporting(weights: str) -> Export:
    return lambda out: put(out, {"weights": weights})


def test_a_later_end_replaces_the_model_unless_it_is_the_users(
    tmp_path: Path, notices: Notices
) -> None:
    for weights in ("first", "second"):
        results = write_results(tmp_path, {"rounds": 1}, exporting(weights))
        assert (results.model / "weights").read_text() == weights
    put(tmp_path, {"model/notes": "mine"})
    assert write_results(tmp_path, {"rounds": 2}, exporting("third")).model is None
    assert (tmp_path / "model/notes").read_text() == "mine"
    assert notices.texts("model_not_written")


def test_a_full_disk_keeps_the_earlier_model_and_says_so(tmp_path: Path, notices: Notices) -> None:
    write_results(tmp_path, {}, exporting("first"))
    full = Mock(side_effect=OSError("No space left"))
    with pytest.raises(OSError, match="No space"):
        write_results(tmp_path, {"rounds": 2}, full, needs_model=True)
    assert not (tmp_path / "summary.json").exists()
    assert write_results(tmp_path, {"rounds": 2}, full).model is None
    assert (tmp_path / "model/weights").read_text() == "first"
    assert notices.texts("model_outdated")
