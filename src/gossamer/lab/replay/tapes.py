"""Reading the event tapes of a run; `gossamer.cluster.record.tape` says what is in them."""

import json
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, fields, replace
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import BaseModel, Field, ValidationError

from gossamer import errors
from gossamer.cluster.net.certs import describe_peer
from gossamer.cluster.record.tape import NOW, TAPE, TAPE_VERSION, TAPE_VERSIONS
from gossamer.comm.context import Rules
from gossamer.comm.traffic import Tag
from gossamer.errors import CheckpointError, CommError, ConfigError
from gossamer.runtime.interfaces import Key
from gossamer.runtime.membership.protocol import Index
from gossamer.runtime.message_base import Counter, Role
from gossamer.stored.runs import release_of_tape

WITH_TAGS = ("recv", "sent")  # keys that end in a `Tag`

_NUMBER_MAX = 1 << 53  # of rounds and times; floats hold these exactly
_Origin = Annotated[list[Counter], Field(min_length=4, max_length=4)]  # see `syncer_link.Loan`


class _Process(BaseModel, strict=True):
    """The fields of a tape's line about its process that a replay needs."""

    version: int
    time_s: Annotated[float, Field(ge=0, lt=_NUMBER_MAX)]
    run_id: str
    place: Index
    role: Role
    life: str
    workers: Index
    syncers: Index
    rounds: int
    machine: dict[str, Any]
    configuration: dict[str, Any]


class _Part(BaseModel, strict=True):
    """The fields of a tape's line about a part that a replay needs."""

    start: Literal["seed", "checkpoint", "donor", "learners"]
    round: Counter
    donor: Index | None
    generation: Counter
    beside: bool
    at_us: Counter
    merge: Counter = 0
    skipped_steps: Counter = 0
    moments_of: Counter | None = None
    loan: Annotated[tuple[_Origin, list[_Origin]], Field(strict=False)] | None = None


class TapedEvent(NamedTuple):
    """One answer of the context to a method.

    Args:
        passed_us: microseconds since the event before; -1: it was there at once.
        outcome: a number, an error's name, a view, or a letter's step and its sender's process id;
            None: the event has no value.
        at: for a boundary, the rounds completed, and a checksum of the parameters; None where the
            process was asked to end there.
        unchanged: how often the question had brought no news before, in this turn.
        sends: for a letter, the number of this turn's sends to which it may be a reply.
    """

    key: Key
    passed_us: int
    outcome: Any = None
    at: tuple[int, int | None] | None = None
    unchanged: int = 0
    sends: int = 0

    @property
    def is_immediate(self) -> bool:
        """Return whether the task that asked has not waited."""
        return self.passed_us < 0

    @property
    def error(self) -> str | None:
        """Return the name of the error that the event raised, or None."""
        return self.outcome if isinstance(self.outcome, str) else None


@dataclass(frozen=True)
class TapedPart:
    """One run of a method in a process, from a state to its end.

    Args:
        process: what the tape says of the process.
        about: what it says of this part, with the state that it started from.
        end: how it ended; None where the process was killed.
        offset: the position of its events in the file.
    """

    path: Path
    process: dict[str, Any]
    about: dict[str, Any]
    end: str | None
    offset: int

    @property
    def peer_id(self) -> int:
        """Return the process's index among workers and syncers."""
        peer_id: int = self.process["place"]
        return peer_id

    @property
    def is_worker(self) -> bool:
        """Return whether the process is a worker, not a syncer."""
        return bool(self.process["role"] == "worker")

    @property
    def release(self) -> str:
        """Return the release that has written it, which alone can replay it."""
        return release_of_tape(self.process, self.about)

    @property
    def rules(self) -> Rules:
        """Return the facts about its process's runtime."""
        names = self.about.keys() & {field.name for field in fields(Rules)}
        return Rules(**{name: self.about[name] for name in names})

    @property
    def computes_in_thread(self) -> bool:
        """Return whether the part's arithmetic ran in a thread."""
        return bool(self.about["beside"])

    @property
    def name(self) -> str:
        """Return the name of its process, for people."""
        planned = self.process["workers"], self.process["syncers"]
        return describe_peer(self.peer_id, *planned)

    @property
    def donor_name(self) -> str:
        """Return the name of the process whose state it has started from; empty if none."""
        donor, planned = self.about["donor"], (self.process["workers"], self.process["syncers"])
        return "" if donor is None else describe_peer(donor, *planned)

    @property
    def began_s(self) -> float:
        """Return when the part began, by its host's clock."""
        began: float = self.process["time_s"] + self.about["at_us"] / 1e6
        return began

    def events(self) -> Generator[TapedEvent]:
        """Yield the part's events."""
        keys: list[Key] = []
        process_ids: dict[int, str] = {}  # by sender of letters
        round_index = 0
        at = None
        with self.path.open("rb") as file:
            file.seek(self.offset)
            for text in file:
                if not text.endswith(b"\n"):
                    return  # torn
                line = _parsed(text, self.path)
                match [line, -1] if isinstance(line, int) else line:
                    case [int(number), int(passed_us), *more] if (
                        0 <= number < len(keys) and -1 <= passed_us < _NUMBER_MAX
                    ):
                        key = keys[number]
                        outcome, *counts = more or [None]
                        if not (_is_outcome(outcome, key) and _are_counts(counts)):
                            raise _damaged(self.path, text)
                        if key[0] == "poll":
                            if isinstance(outcome, list):
                                outcome, process_ids[key[1]] = outcome
                            outcome = outcome, process_ids.get(key[1], "")
                        if key[0] in WITH_TAGS:
                            op, peer, kind, later, *rest = key
                            round_index += later
                            key = (op, peer, Tag(kind, round_index, *rest))
                        passed = at if key == ("boundary",) else None
                        yield TapedEvent(key, passed_us, outcome, passed, *counts)
                    case list() if _is_key(line):
                        keys.append(tuple(line))
                    case {"at": int(done), "sum": int() | None} if 0 <= done < _NUMBER_MAX:
                        at = (done, line["sum"])
                    case {"keys": _}:
                        keys = []
                    case {"end": _} | {"process": _} | {"part": _}:
                        return
                    case _:
                        raise _damaged(self.path, text)


def _is_key(line: list[Any]) -> bool:
    """Return whether a line is the key of an event."""
    match line:
        case ["recv" | "sent" | "poll" as op, int(peer), str(), *numbers]:
            most = 1 if op == "poll" else len(Tag._fields) - 1
            return peer >= 0 and 0 < len(numbers) <= most and all(type(n) is int for n in numbers)
        case [str(op), *words]:
            return op not in (*WITH_TAGS, "poll") and all(isinstance(word, str) for word in words)
    return False


def _are_counts(numbers: list[Any]) -> bool:
    return len(numbers) <= 2 and all(type(n) is int and 0 <= n < _NUMBER_MAX for n in numbers)


def _is_outcome(outcome: object, key: Key) -> bool:
    """Return whether an event of this key can have the outcome."""
    if key == NOW:
        return _are_counts([outcome])
    match outcome:
        case str(name):
            kind = getattr(errors, name, None)
            return isinstance(kind, type) and issubclass(kind, CommError) and key[0] != "poll"
        case int() | [int(), str()]:
            return True
    return bool(key[0] != "poll")


def _parsed(text: bytes, path: Path) -> Any:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        raise _damaged(path, text) from None


def _damaged(path: Path, text: bytes) -> CheckpointError:
    return CheckpointError(f"{path} is damaged: it holds the line {text[:80]!r}")


def _has_fields(kind: type[BaseModel], line: object) -> bool:
    try:
        kind.model_validate(line)
    except ValidationError:
        return False
    return True


class Reader:
    """An iterator over the events of one part, with look-ahead."""

    def __init__(self, events: Generator[TapedEvent]) -> None:
        self._events = events
        self._ahead = deque[TapedEvent]()
        self.close = events.close  # and the file, where not all of them were read

    def next(self) -> TapedEvent | None:
        """Return the next event without consuming it; None after the last."""
        return self._at(0)

    def take(self, index: int = 0) -> TapedEvent:
        """Consume the `index`-th next event, and return it."""
        event = self._at(index)
        assert event is not None
        del self._ahead[index]
        return event

    def at_once(self, index: int) -> Iterator[TapedEvent]:
        """Return the events from the `index`-th next one on that came without a wait."""
        while (event := self._at(index)) is not None and event.is_immediate:
            yield event
            index += 1

    def _at(self, index: int) -> TapedEvent | None:
        while len(self._ahead) <= index:
            event = next(self._events, None)
            if event is None:
                return None
            self._ahead.append(event)
        return self._ahead[index]


def parts_of(path: Path) -> list[TapedPart]:
    """Return the parts on one tape, in order.

    Raises `ConfigError` for a tape of another version, and `CheckpointError` for a damaged one.
    """
    found: list[TapedPart] = []
    process: dict[str, Any] = {}
    offset = 0
    with path.open("rb") as file:
        for text in file:
            offset += len(text)
            if not text.startswith(b"{") or not text.endswith(b"\n"):
                continue
            match _parsed(text, path):
                case {"process": {"version": version}} if version not in TAPE_VERSIONS:
                    raise ConfigError(
                        f"{path} was written by another version of gossamer (tape "
                        f"{version}, here {TAPE_VERSION}); replay it with that one"
                    )
                case {"process": about} if _has_fields(_Process, about):
                    process = about
                case {"part": about} if process and _has_fields(_Part, about):
                    found.append(TapedPart(path, process, about, None, offset))
                case {"end": str(end)} if found:
                    found[-1] = replace(found[-1], end=end)
                case {"at": _} | {"keys": _}:
                    pass  # among the events
                case _:
                    raise _damaged(path, text)
    return found


def read_tapes(run: Path) -> list[TapedPart]:
    """Return the parts of all processes of the newest run in a folder, by the time of their start.

    Raises `ConfigError` where there are none.
    """
    paths = sorted(run.glob(f"*/{TAPE}")) or sorted(run.glob(TAPE))
    parts: list[TapedPart] = []
    began_s: list[float] = []
    for path in paths:
        own = parts_of(path)
        parts += own
        began_s += accumulate((part.began_s for part in own), max)  # its clock may be set back
    if not parts:
        raise ConfigError(
            f"{str(run)!r} has no event tapes (worker-000/{TAPE}). Runs between real processes "
            f"write them, unless run.tape = false; copy workers' folders of other machines to it"
        )
    parts = [parts[index] for index in sorted(range(len(parts)), key=began_s.__getitem__)]
    run_id = parts[-1].process["run_id"]
    return [part for part in parts if part.process["run_id"] == run_id]


def unlike(parts: Sequence[TapedPart], here: dict[str, Any]) -> list[str]:
    """Describe the differences between the run's hosts and this one that may change bits."""
    found = {
        f"{name} is {here[name]} here, and was {there}"
        for part in parts
        for name, there in part.process["machine"].items()
        if there != here.get(name, there) and (name != "device" or part.is_worker)
    }
    return sorted(found)
