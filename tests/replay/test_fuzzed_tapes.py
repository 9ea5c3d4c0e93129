"""A tape with any damage is read, or refused with one of our errors."""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.errors import CheckpointError, ConfigError
from gossamer.lab.replay.faults import TapedRun
from gossamer.lab.replay.tapes import read_tapes, unlike
from harnesses.tiers import by_tier

STORED = Path(__file__).parents[1] / "releases/stored/b94ab781"
TAPES = [path.read_bytes().splitlines() for path in sorted(STORED.glob("launch-*/*/tape.jsonl"))]
HERE = dict.fromkeys(("torch", "threads", "processor", "instructions", "device"))

WORDS = ["recv", "poll", "boundary", "TimedOut", "process", "part", "end", "at", "keys", "donor"]
VALUES = st.recursive(
    st.sampled_from([None, True, 0, 1, -1, 99, 10**400, 0.5, float("nan"), "", *WORDS]),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(WORDS), inner, max_size=2)
    ),
    max_leaves=4,
)


def read(folder: Path, lines: list[bytes]) -> list[str]:
    """Do with a tape all that `gossamer replay` does before it trains, and return its course."""
    (folder / "tape.jsonl").write_bytes(b"\n".join([*lines, b""]))
    parts = read_tapes(folder)
    taped = TapedRun(parts)
    taped.without([])
    unlike(parts, HERE)
    for part in parts:
        assert part.computes_in_thread in (True, False)
    return taped.happenings()


def replaced(document: Any, value: Any) -> Iterator[Any]:
    """Yield the document with each of its parts replaced by `value`, or left out."""
    yield value
    if isinstance(document, dict):
        for key, item in document.items():
            yield {other: kept for other, kept in document.items() if other != key}
            inner = [value] if key == "configuration" else replaced(item, value)
            yield from ({**document, key: new} for new in inner)
    elif isinstance(document, list):
        for index, item in enumerate(document):
            before, after = document[:index], document[index + 1 :]
            yield before + after
            yield from ([*before, new, *after] for new in replaced(item, value))


@pytest.fixture(scope="module")
def scratch(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("tapes")


@pytest.mark.slow
@settings(max_examples=by_tier(250))
@given(st.sampled_from(TAPES), st.data())
def test_a_tape_with_a_wrong_value_is_read_or_refused(
    scratch: Path, tape: list[bytes], data: st.DataObject
) -> None:
    index = data.draw(st.integers(0, 2) | st.integers(0, len(tape) - 1))
    lines = list(replaced(json.loads(tape[index]), data.draw(VALUES)))
    line = json.dumps(data.draw(st.sampled_from(lines))).encode()
    with suppress(CheckpointError, ConfigError):
        read(scratch, [*tape[:index], line, *tape[index + 1 :]])


@pytest.mark.slow
@settings(max_examples=by_tier(80))
@given(st.sampled_from(TAPES), st.data())
def test_a_tape_with_lost_or_foreign_bytes_is_read_or_refused(
    scratch: Path, tape: list[bytes], data: st.DataObject
) -> None:
    start = data.draw(st.integers(0, len(tape)))
    end = start + data.draw(st.integers(0, 3))
    foreign = st.binary(max_size=4) | st.sampled_from([b"[" * 5000, b'{"a":' * 5000, *tape])
    with suppress(CheckpointError, ConfigError):
        read(scratch, [*tape[:start], *data.draw(st.lists(foreign, max_size=2)), *tape[end:]])


@pytest.mark.parametrize(
    "event", [b"[0,-1]", b'[0,-1,"TimedOut"]', b"[0,-1,5,-1]", b"[0,-1,5,0,0,0]"]
)
def test_a_wrong_time_or_count_of_version_2_is_refused(scratch: Path, event: bytes) -> None:
    process, part, *_ = TAPES[0]
    lines = [process.replace(b'"version":1', b'"version":2'), part, b'["now"]']
    read(scratch, [*lines, b"[0,-1,5,1]"])
    with pytest.raises(CheckpointError, match="damaged"):
        read(scratch, [*lines, event])


def test_intact_tapes_are_read(scratch: Path) -> None:
    assert len(TAPES) == 5
    for tape in TAPES:
        (course,) = read(scratch, tape)
        assert "finishes" in course


def test_a_syncer_that_began_from_its_learners_is_described(scratch: Path) -> None:
    (tape,) = (tape for tape in TAPES if b'"role":"syncer"' in tape[0])
    lines = [line.replace(b'"start":"seed"', b'"start":"learners"') for line in tape]
    assert read(scratch, lines) == ["syncer 0 begins with its learners' parameters, and finishes"]
