"""Keeps a process's files within its host's budget, and makes room when the disk is full.

`retention` says which checkpoints are worth keeping; where the budget allows fewer, the least
valuable go first. A milestone is never removed. The newest checkpoint and the best go only if the
budget has no place for them, and never because something else has filled the disk. A worker first
saves its new weights then, so that an outage during the write still finds a checkpoint.

All sites reach a Trainer's save and the run's end together. So for these the newest checkpoint only
shrinks to its weights; it goes for the result alone, and only in the site's turn (`save_turns`).
"""

import shutil
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, Protocol

from safetensors import SafetensorError

from gossamer.cluster.checkpoints.checkpoint import WEIGHTS_ONLY, Checkpoints, Snapshot
from gossamer.cluster.checkpoints.disk_room import DiskRoom
from gossamer.cluster.checkpoints.syncer import SyncerRounds
from gossamer.cluster.checkpoints.update_files import UpdateFiles
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.outcome import Outcome, report_outcome, resuming_command
from gossamer.core.files.run_files import UPDATE_LOG
from gossamer.core.units import format_bytes
from gossamer.errors import CheckpointError, DiskFull, GossamerError
from gossamer.notices import notify
from gossamer.runtime.host_budget import SMALL_FILES_BYTES, Budget, checkpoints_wanted
from gossamer.runtime.membership.lineage import whole_round
from gossamer.runtime.membership.protocol import View
from gossamer.runtime.membership.settings import CHECKPOINTS_KEPT

_WRITE_ERRORS = (OSError, RuntimeError, SafetensorError)  # as each library says it


class NeedsTurn(GossamerError):
    """Raised if the result fits only in the room of the site's last checkpoint."""


class Attempt(Protocol):
    """A function that calls `write`, and once more with more room if it has met a quota."""

    def __call__[T](self, write: Callable[[], T], /) -> T:
        """Return the result of `write`."""


class _Saved(NamedTuple):
    """One state on the disk; a syncer's may have several names."""

    number: int
    remove: Callable[[], None]
    is_obsolete: bool
    is_milestone: bool


class DiskKeeper:
    """Admits the checkpoints of a worker, or those of a syncer whose `rounds` these are."""

    def __init__(
        self,
        room: DiskRoom,
        rounds: Checkpoints,
        updates: UpdateFiles | None = None,
        emit: Callable[[str, dict[str, Any]], None] = lambda kind, fields: None,
    ) -> None:
        self.room = room
        self._rounds = rounds
        self._updates = updates
        self._emit = emit
        self._is_syncer = isinstance(rounds, SyncerRounds)
        self._lock = threading.Lock()  # a Trainer makes room in its own thread
        self._told: Budget | None = None
        self._has_told_need = False
        self.has_result = False
        """True once this process has written the run's model."""

    @property
    def allowed(self) -> int:
        """The most checkpoints that this process may have at once."""
        budget = self.room.budget
        return budget.syncer_checkpoints if self._is_syncer else budget.worker_checkpoints

    def begin(self, *, may_refuse: bool) -> None:
        """Reserve a worker's result. Raises `ConfigError` if it `may_refuse` and lacks room."""
        self.refit()
        if may_refuse:
            self.room.check()
        self.room.reserve()

    def has_place(self) -> bool:
        """Fit the budget anew, and return whether it has a place for a checkpoint."""
        self.refit()
        return self.allowed > 0

    def refit(self) -> None:
        """Fit the budget anew, and give the update log its part."""
        budget = self.room.refit()
        share = budget.syncer_log_share if self._is_syncer else budget.worker_log_share
        if self._updates is not None:
            self._updates.limit_bytes = share * self.room.needs.log

    def plan(self, view: View, num_rounds: int, every: int) -> None:
        """Note the checkpoints that the run's settings ask for, and say once what does not fit."""
        wanted = checkpoints_wanted(
            num_rounds,
            every,
            view.checkpoints.round_s,
            newest=max(view.keep_checkpoints, CHECKPOINTS_KEPT),
            milestone_every=view.milestone_every,
        )
        self.room.revise(replace(self.room.needs, checkpoints=wanted))
        if self._is_syncer and self.room.has_worker:  # which speaks for the host
            return
        line = self.room.line()
        keeps_more = view.keep_checkpoints > CHECKPOINTS_KEPT or view.milestone_every
        if line is not None and self._has_shrunk():
            self._told = self.room.budget
            notify("host_budget", line)
        elif line is None and keeps_more and not self._has_told_need:
            self._has_told_need = True
            need = f"{format_bytes(self.room.host_bytes)} in {self.room.root.parent}"
            kept = f"the newest {view.keep_checkpoints} checkpoints, older ones and any milestones"
            self._emit("disk", {"message": f"this run needs up to {need}, with {kept}"})

    def _has_shrunk(self) -> bool:
        """Return whether the budget is news: the first, or one that leaves the worker less."""
        if self._told is None:
            return True
        told = min(self._told.worker_checkpoints, self.room.needs.checkpoints)
        return self.room.budget.worker_checkpoints < told

    def write(self, snapshot: Snapshot) -> None:
        """Write a worker's checkpoint; its weights first, if it has no place beside the newest.

        Raises `OSError`, unless the weights are saved and the budget has no place for more.
        """
        rounds = self._rounds
        try:
            is_full = WEIGHTS_ONLY not in snapshot.document
            if is_full:
                self.room.revise(replace(self.room.needs, worker_checkpoint=snapshot.num_bytes))
            staying = sum(old.is_milestone or not old.is_obsolete for old in self._saved())
            if not is_full or staying < self.allowed:
                rounds.write(snapshot)
                return
            rounds.write(snapshot.weights_only())
            try:
                rounds.write(snapshot)
            except OSError as error:
                if self.allowed:
                    raise
                text = f"{error}; round {snapshot.number} is saved without the optimizer's state"
                notify("weights_only", text)
        finally:
            self._renew_reserve()

    def _renew_reserve(self) -> None:
        """Give the result's room back, as far as obsolete checkpoints hold it."""
        with self._lock:
            for old in self._saved():
                is_spare = old.is_obsolete and not old.is_milestone and not self.allowed
                if is_spare and self.room.free_bytes() < self.room.owed_bytes():
                    old.remove()
        self.room.renew_reserve()

    def admit(self, snapshot: Snapshot) -> None:
        """Make room for a checkpoint. Raises `OSError` if there is none."""
        if WEIGHTS_ONLY in snapshot.document:
            self._admit_weights(snapshot)
        else:
            self._admit_full(snapshot)

    def _admit_weights(self, snapshot: Snapshot) -> None:
        """Make room for a weights-only checkpoint, which may take that of the run's end."""
        size = snapshot.num_bytes
        room = self.room
        room.revise(replace(room.needs, worker_weights=size))
        self.refit()

        def lack(returned: int = 0) -> int:
            owed = max(0, room.owed_bytes(until_end=True) - returned)
            return size + owed - room.free_bytes()

        with self._lock:
            saved = [old for old in self._saved() if not old.is_milestone]
            newest = max(saved, key=lambda old: old.number, default=None)
            for old in saved:
                if old is not newest and (old.is_obsolete or not self.allowed):
                    old.remove()
            held = 0 if newest is None else self._rounds.size_of(newest.number)
            # After a resume, a stop's full checkpoint is replaced, and gives a Trainer's room back.
            returned = held if newest is not None and newest.number == snapshot.number else 0
            if lack(returned) > 0:
                room.lend_reserve()
            if newest is not None and not self.allowed and 0 < lack(returned) <= held:
                newest.remove()
                returned = 0
        if lack(returned) > 0:
            raise self._disk_full(size)

    def _admit_full(self, snapshot: Snapshot) -> None:
        """Without a place in the budget only a stop saves all, which may take any free room."""
        size = snapshot.num_bytes
        if self._is_syncer:
            self.room.revise(replace(self.room.needs, syncer_checkpoint=size))
        else:
            self.room.revise(replace(self.room.needs, worker_checkpoint=size))
        self.refit()
        # The round's weights stay until the whole is written, and then give their room back.
        label = self._rounds.labels().get(snapshot.number, {})
        has_weights = WEIGHTS_ONLY in label
        returned = self._rounds.size_of(snapshot.number) if has_weights else 0

        def find_needed() -> int:
            return size + (max(0, self.room.owed_bytes() - returned) if self.allowed else 0)

        needed = find_needed()
        places = max(1, self.allowed)
        with self._lock:
            saved = [o for o in self._saved() if not has_weights or o.number != snapshot.number]
            count = len(saved)
            for old in saved:
                lack = needed - self.room.free_bytes()
                has_no_place = count >= places
                if old.is_obsolete:
                    must_go = has_no_place or lack > 0
                elif self.allowed:
                    must_go = has_no_place and lack <= size
                else:
                    must_go = has_no_place and 0 < lack <= size
                if must_go and not old.is_milestone:
                    old.remove()
                    count -= 1
        if not has_weights:  # which may hold the result's room
            self.room.renew_reserve()
        if self.room.free_bytes() < find_needed():
            raise self._disk_full(size)

    def _disk_full(self, size: int) -> OSError:
        is_promised = self.room.free_bytes() >= size
        return OSError(
            f"cannot write a checkpoint of {format_bytes(size)} to {self.room.root}: "
            f"the disk is full{" beside the room of the run's result" if is_promised else ''}"
        )

    def _make_room(self, size: int) -> None:
        """Free `size` bytes for something that is worth more, as far as the newest weights stay."""
        with self._lock, suppress(OSError):  # the write then says what is wrong
            wanted = size
            if self.room.has_quota:  # the files so far were admitted without knowing of it
                wanted = max(size, self.room.owed_bytes())
            if self.room.free_bytes() >= wanted:
                return
            saved = [old for old in self._saved() if not old.is_milestone]
            removals = [old.remove for old in saved if old.is_obsolete]
            removals.append(partial(shutil.rmtree, self.room.root / UPDATE_LOG, ignore_errors=True))
            for remove in removals:
                if self.room.free_bytes() < wanted:
                    remove()
            newest = max((old.number for old in saved), default=None)
            removals = [old.remove for old in saved if not old.is_obsolete and old.number != newest]
            removals.append(partial(self._shrink, newest))
            for remove in () if self.allowed else (self.room.lend_reserve, *removals):
                if self.room.free_bytes() < size:
                    remove()

    def _shrink(self, number: int | None) -> None:
        rounds = self._rounds
        if number is None or not isinstance(rounds, WorkerCheckpoints):
            return
        if WEIGHTS_ONLY not in rounds.about(number):
            with suppress(CheckpointError):
                rounds.shrink(number)

    def _make_room_at_end(self, size: int, *, has_turn: bool) -> None:
        """Do as `_make_room` does, and give the last weights up too. Raises `NeedsTurn`."""
        self._make_room(size)
        with self._lock:
            for old in () if self.allowed else self._saved():
                if not old.is_milestone and self.room.free_bytes() < size:
                    if not (has_turn or self.has_result):
                        raise NeedsTurn
                    old.remove()

    def _attempt[T](self, size: int, make_room: Callable[[int], None], write: Callable[[], T]) -> T:
        try:
            return write()
        except _WRITE_ERRORS:
            if not self.room.finds_quota(size):
                raise
        self.refit()
        make_room(size)
        return write()

    @contextmanager
    def writing_result(self, *, has_turn: bool = True) -> Iterator[Attempt]:
        """Give a block the result's room. Raises `DiskFull` if it fails for the disk.

        Without `has_turn` it raises `NeedsTurn` rather than remove the last checkpoint.
        """
        needs = self.room.needs
        make_room = partial(self._make_room_at_end, has_turn=has_turn)
        self.refit()
        try:
            with self.room.released():
                # The program's own save follows, which nobody could repeat.
                self.room.look_for_quota(self.room.owed_bytes() + needs.worker_checkpoint)
                make_room(needs.result)
                yield partial(self._attempt, needs.result, make_room)
            self.has_result = True
            if not self.allowed:  # weights-only checkpoints may hold this room
                make_room(needs.final_save)
        except OSError as error:
            raise DiskFull(
                f"the trained model is not saved: {error}. Make room for "
                f"{format_bytes(self.room.needs.result)} there; {resuming_command()} then "
                f"continues the run"
            ) from None

    @contextmanager
    def writing_for_trainer(self, size: int) -> Iterator[Attempt]:
        """Make room for a Trainer's checkpoint. Raises `DiskFull` if it fails for lack of that."""
        needed = size + SMALL_FILES_BYTES
        self.room.look_for_quota(needed)  # as the ranks of a site cannot try again
        self._make_room(needed)
        try:
            yield partial(self._attempt, needed, self._make_room)
        except _WRITE_ERRORS as error:
            if self.room.free_bytes() >= size and not self.room.finds_quota(size):
                raise
            full = DiskFull(
                f"the Trainer cannot save its checkpoint, as the disk of {self.room.root.parent} "
                f"is full ({type(error).__name__}). Make room for {format_bytes(size)} there; "
                f"{resuming_command()} then continues the run"
            )
            report_outcome(*Outcome.of(full))
            raise full from None

    @contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Raise `DiskFull` for a block's `OSError` on a full disk, which a restart would repeat."""
        try:
            yield
        except OSError as error:
            has_room = self.room.free_bytes() >= SMALL_FILES_BYTES
            if has_room and not self.room.finds_quota(SMALL_FILES_BYTES):
                raise
            raise DiskFull(
                f"the disk of {self.room.root.parent} is full ({error}). Make room there; "
                f"{resuming_command()} then continues the run"
            ) from None

    def _saved(self) -> list[_Saved]:
        """Return the states on the disk, the least valuable first."""
        rounds = self._rounds
        if isinstance(rounds, SyncerRounds):
            return _merges(rounds)
        labels = rounds.labels()
        return [
            _Saved(n, partial(rounds.discard, n), is_obsolete, _is_milestone(labels[n]))
            for n, is_obsolete in _by_value(rounds).items()
        ]


def _is_milestone(label: Mapping[str, Any]) -> bool:
    return bool(label.get("milestone"))


def _by_value(rounds: Checkpoints) -> dict[int, bool]:
    """Return whether each round's checkpoint is obsolete, the least valuable first."""
    labels = rounds.labels()
    retention = rounds.retention
    best = list(retention.best[:1])
    lasting = [max(labels, default=None), whole_round(labels), *best]
    ranked = [*retention.older, *reversed(retention.best[1:]), *lasting]
    rank = {number: index for index, number in enumerate(ranked)}
    ordered = sorted(labels, key=lambda number: (rank.get(number, -1), number))
    return {number: number not in lasting for number in ordered}


def _merges(rounds: SyncerRounds) -> list[_Saved]:
    """Return a syncer's merges, the least valuable first; its rounds are further names of them."""
    labels = rounds.labels()
    names: dict[int, list[int]] = {merge: [] for merge in sorted(rounds.merges.labels())}
    for number in _by_value(rounds):
        merge = labels[number]["merge"]
        names[merge] = [*names.pop(merge, ()), number]
    newest = max(names, default=None)

    def remove(merge: int) -> None:
        rounds.merges.discard(merge)
        for number in names[merge]:
            rounds.discard(number)

    return [
        _Saved(
            merge,
            partial(remove, merge),
            is_obsolete=merge != newest,
            is_milestone=any(_is_milestone(labels[number]) for number in names[merge]),
        )
        for merge in sorted(names, key=lambda merge: merge == newest)
    ]
