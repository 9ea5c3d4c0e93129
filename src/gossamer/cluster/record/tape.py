"""The event tape of a process: what timing has decided for its method, for `gossamer replay`.

`tape.jsonl` in the process's folder holds one line for each event. Payloads are not in it: the
replay of their senders computes them again. Pending lines are written before anything leaves the
process, so a killed process loses none that others depend on.

    {"process": {...}}    whose tape it is; {"part": {...}}: its method starts, from which state
    ["recv",1,"outer"]    gives the key of an event the next number, from 0 on in each part
    [0,412]               event 0 resumed a task, 412 microseconds after the previous event
    [0,412,"TimedOut"]    the same with an outcome: an error, a number, or a view of the others
    0                     event 0 was ready at once: the task that asked did not wait
    [3,-1,17]             the same with an outcome
    [3,-1,17,2]           the same, after the question had brought no news twice in this turn
    [3,-1,17,2,1]         a letter that may have come during a computation, and in reply to the
                          turn's first send
    {"at": 12, "sum": 5}  the boundary that is passed next, with a checksum of the parameters (null
                          if the process was asked to stop there; 0 for a syncer or a user's loop)
    {"end": "finished"}   how the part ended; missing if the process was killed

The `round_index` of a tag is stored as the difference to the previous tag's, so that all rounds use
the same keys.

Calls of `Context.compute` are no events: they lie within a turn. If the method reads the clock
after one, "now" has the microseconds since the turn began. Each part names its release, as a
resumed run may have another one. Only that release can replay it.

`Turns` gives a taped method's tasks an order that a replay can repeat.

An event wakes a task, which may wake others. Their *turn* lasts until all of them wait for further
events, and includes their calls of `Context.compute`, which return in the order of the calls. Only
then does the next event take effect. So timing decides the order of events and nothing within a
turn, as in the simulator. Transfers and training go on meanwhile.
"""

import asyncio
import json
import os
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossamer.comm.tasks import uninterrupted
from gossamer.comm.traffic import Tag
from gossamer.core.files.run_files import TAPE as TAPE  # noqa: PLC0414
from gossamer.decoupled.letters import Letter
from gossamer.errors import CommError, GossamerError, Interrupted, UnknownVersion, kind_of
from gossamer.notices import notify
from gossamer.runtime.interfaces import Key
from gossamer.version import __version__

HOPS = 16  # iterations of a busy event loop, in which all tasks that were woken have run
TAPE_VERSION = 2
TAPE_VERSIONS = (1, TAPE_VERSION)  # that are read and continued
NOW: Key = ("now",)
FINISHED = "finished"  # the end of a part whose method has done all rounds
KEYS_MAX = 1 << 16  # beyond this, the numbering of keys restarts
_SIGN_OF_LIFE_US = 10_000_000  # by the last one a reader dates a kill


@dataclass(eq=False)
class _Computation:
    may_return: asyncio.Future[None]
    has_ended: bool = False


class Turns:
    """Lets the events of a process take effect one after the other.

    Args:
        is_enforced: false if there will be no replay; then nothing is held back.

    Attributes:
        has_computed: whether the present turn has begun a computation.
    """

    def __init__(self, *, is_enforced: bool) -> None:
        self._is_enforced = is_enforced
        self._hops_left = 0
        self._events = deque[asyncio.Future[None]]()
        self._computations = deque[_Computation]()
        self.has_computed = False

    async def next(self) -> None:
        """Wait until the present turn is over, and begin another."""
        if self._hops_left or self._computations:
            self._events.append(turn := asyncio.get_running_loop().create_future())
            await turn
        self.has_computed = False
        self.note_activity()

    async def compute[R](self, work: Awaitable[R]) -> R:
        """Return the result of a computation within the present turn."""
        if not self._is_enforced:
            return await work
        self._computations.append(own := _Computation(asyncio.get_running_loop().create_future()))
        self.has_computed = True
        self.note_activity()
        try:
            return await work
        finally:
            own.has_ended = True
            if not self._hops_left:
                self._let_next_run()
            await uninterrupted(own.may_return)

    def note_activity(self) -> None:
        """Note that a task runs now, and may have woken others."""
        if self._is_enforced:
            if not self._hops_left:
                asyncio.get_running_loop().call_soon(self._hop)
            self._hops_left = HOPS

    def _hop(self) -> None:
        # asyncio's loops show when nothing is left to run. With any other, all hops are made.
        is_busy = getattr(asyncio.get_running_loop(), "_ready", True)
        self._hops_left = self._hops_left - 1 if is_busy else 0
        if self._hops_left:
            asyncio.get_running_loop().call_soon(self._hop)
        else:
            self._let_next_run()

    def _let_next_run(self) -> None:
        while self._events and self._events[0].done():  # its task was cancelled
            self._events.popleft()
        if self._computations and self._computations[0].has_ended:
            self._computations.popleft().may_return.set_result(None)
            self.note_activity()
        elif self._events and not self._computations:
            self._events.popleft().set_result(None)
            self.note_activity()


class Request:
    """One wait of a task, as a context manager.

    Attributes:
        waited: whether its answer begins a turn, and was not there at once.
    """

    def __init__(self, turns: Turns) -> None:
        self._turns = turns
        # What has come during a computation may be a reply to a message of this very turn.
        self.waited = turns.has_computed

    def __enter__(self) -> Request:
        self._mark = asyncio.get_running_loop().call_soon(self._has_waited)
        self._turns.note_activity()
        return self

    def __exit__(self, *error: object) -> None:
        self._mark.cancel()

    def _has_waited(self) -> None:
        self.waited = True

    async def turn(self) -> None:
        """Wait until the answer may take effect."""
        self._mark.cancel()
        if self.waited:
            await self._turns.next()


class Tape:
    """Records a process's events; implements `gossamer.runtime.interfaces.Recorder`.

    Args:
        path: the file; a restarted process appends to it.
        about: what a replay has to know of this process.
        is_replayable: false for a user's loop, whose tape only tells the run's events: it has
            boundaries, errors and signs of life, however many messages there are.
    """

    def __init__(
        self,
        path: Path,
        about: dict[str, Any],
        *,
        is_replayable: bool = True,
    ) -> None:
        self.path = path
        self._about = {
            "version": TAPE_VERSION,
            "release": __version__,
            "time_s": time.time(),
            **about,
        }
        self._file: int | None = None
        self._has_failed = False
        self._lines: list[str] = []  # not written yet
        self._numbers: dict[Key, int] = {}
        self._round = 0  # of the tag before
        self._views: dict[Key, object] = {}  # as last recorded
        self._process_ids: dict[int, bytes] = {}  # of letters' senders, as last recorded
        self._began_s = asyncio.get_running_loop().time()
        self._now_us = self._recorded_us = 0
        self._is_replayable = is_replayable
        self._turns = Turns(is_enforced=is_replayable)
        self._begin_turn()

    def _begin_turn(self) -> None:
        self._unchanged = Counter[Key]()  # questions since their last news
        self._sends = 0
        self._computed_sends = 0  # both as of the end of the turn's last computation
        self._computed_us = 0
        self._views[NOW] = 0

    # ------------------------------------------------------------------------------------- parts

    @contextmanager
    def part(self, about: dict[str, Any]) -> Iterator[None]:
        """Record one run of the method, from its initial state to its end."""
        self._numbers = {}
        self._views = {}
        self._process_ids = {}
        self._round = 0
        self._now_us = self._recorded_us = self._elapsed_us()
        self._open()
        self._append({"process": self._about})
        self._append({"part": {**about, "at_us": self._now_us}})
        self._write()
        self._begin_turn()
        end = "stopped"
        try:
            yield
            end = FINISHED
        except GossamerError as error:
            end = kind_of(error)
            raise
        finally:
            self._append({"end": end, "at_us": self._elapsed_us()})
            self._write()
            self._close()

    def _open(self) -> None:
        """Open the file to append to it, without a last line that a kill has left incomplete."""
        if self._has_failed:
            return
        try:
            self._check_version()
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self._file = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o644)
            _cut_torn_line(self._file)
        except (OSError, UnknownVersion) as error:
            self._fail(error)

    def _check_version(self) -> None:
        """Raise `UnknownVersion` where a later release has begun the file."""
        try:
            with self.path.open("rb") as file:
                version = json.loads(file.readline())["process"]["version"]
        except FileNotFoundError, ValueError, KeyError, TypeError:  # new, or torn by a kill
            return
        if version not in TAPE_VERSIONS:
            raise UnknownVersion.of(self.path, version, TAPE_VERSIONS)

    def _close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def _append(self, line: object) -> None:
        self._lines.append(json.dumps(line, separators=(",", ":")))

    def _fail(self, error: Exception) -> None:
        self._has_failed = True
        self._close()
        notify("tape_failed", f"cannot write {self.path}: {error}; this run cannot be replayed")

    def leave(self) -> None:
        self._sends += 1
        self._write()

    def _write(self) -> None:
        """Write the pending lines."""
        lines = self._lines
        self._lines = []
        if self._file is None or not lines:
            return
        data = ("\n".join(lines) + "\n").encode()
        try:
            while data:
                data = data[os.write(self._file, data) :]
        except OSError as error:
            self._fail(error)

    # ------------------------------------------------------------------------------------- events

    def _elapsed_us(self) -> int:
        return int((asyncio.get_running_loop().time() - self._began_s) * 1e6)

    def now(self) -> float:
        return (self._now_us + self.record_value(NOW, self._computed_us)) / 1e6

    async def record_wait[R](self, key: Key, work: Awaitable[R]) -> R:
        with Request(self._turns) as asked:
            try:
                result = await work
            except CommError as error:
                await asked.turn()
                self._record_event(key, waited=asked.waited, outcome=kind_of(error))
                raise
            await asked.turn()
            outcome = result if isinstance(result, int) else None
            self._record_event(key, waited=asked.waited, outcome=outcome)
            return result

    async def compute[R](self, work: Awaitable[R]) -> R:
        try:
            return await self._turns.compute(work)
        finally:
            self._computed_us = max(0, self._elapsed_us() - self._now_us)
            self._computed_sends = self._sends

    async def record_work[R](self, key: Key, work: Awaitable[R]) -> R:
        with Request(self._turns) as asked:
            try:
                result = await work
            except GossamerError:  # the replay raises it again
                await asked.turn()
                self._record_event(key, waited=asked.waited)
                raise
            await asked.turn()
            self._record_event(key, waited=asked.waited)
            return result

    async def boundary(self, completed: int, work: Awaitable[int]) -> None:
        checksum: int | None = None
        with Request(self._turns) as asked:
            try:
                checksum = await work
                await asked.turn()
            except Interrupted:  # asked to stop at this boundary, after saving
                self._pass_boundary(completed, checksum, waited=asked.waited)
                raise
            self._pass_boundary(completed, checksum, waited=asked.waited)
            self._write()

    def _pass_boundary(self, completed: int, checksum: int | None, *, waited: bool) -> None:
        self._append({"at": completed, "sum": checksum})
        self._record_event(("boundary",), waited=waited)

    def record_value[R](self, key: Key, value: R) -> R:
        if self._views.get(key) == value:
            self._unchanged[key] += 1
        else:
            self._views[key] = value
            self._record_news(key, value)
        return value

    def poll(self, key: Key, take: Callable[[], Letter | None]) -> Letter | None:
        letter = take()
        if letter is None:
            self._unchanged[key] += 1
            return None
        outcome: object = letter.step
        if self._process_ids.get(letter.src) != letter.process_id:
            self._process_ids[letter.src] = letter.process_id
            outcome = [letter.step, letter.process_id.hex()]
        self._record_news(key, outcome, sends=self._computed_sends)
        return letter

    def _record_news(self, key: Key, outcome: object, *, sends: int = 0) -> None:
        if not self._is_replayable:
            return
        counts = [self._unchanged.pop(key, 0), sends]
        while counts and not counts[-1]:
            counts.pop()
        self._append([self._number(key), -1, outcome, *counts])

    def _record_event(self, key: Key, *, waited: bool, outcome: object = None) -> None:
        if waited:
            self._now_us = max(self._now_us + 1, self._elapsed_us())
            self._begin_turn()
        passed_us = self._now_us - self._recorded_us or -1
        is_told = key == ("boundary",) or isinstance(outcome, str) or passed_us > _SIGN_OF_LIFE_US
        if not (self._is_replayable or is_told):
            return
        number, self._recorded_us = self._number(key), self._now_us
        if outcome is not None:
            line = json.dumps([number, passed_us, outcome], separators=(",", ":"))
        else:
            line = f"[{number},{passed_us}]" if passed_us > 0 else str(number)
        self._lines.append(line)

    def _number(self, key: Key) -> int:
        if isinstance(tag := key[-1], Tag):
            key = (*key[:-1], tag.kind, tag.round_index - self._round, *tag[2:])
            self._round = tag.round_index
        number = self._numbers.get(key)
        if number is None:
            if len(self._numbers) >= KEYS_MAX:
                self._numbers = {}
                self._append({"keys": 0})
            number = self._numbers[key] = len(self._numbers)
            self._lines.append(json.dumps(key, separators=(",", ":")))
        return number


def _cut_torn_line(file: int) -> None:
    """Truncate a file after its last newline."""
    end = os.lseek(file, 0, os.SEEK_END)
    while end:
        start = max(0, end - 4096)
        if (found := os.pread(file, end - start, start).rfind(b"\n")) >= 0:
            end = start + found + 1
            break
        end = start
    os.ftruncate(file, end)
