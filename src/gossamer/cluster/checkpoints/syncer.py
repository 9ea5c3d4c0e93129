"""The checkpoints of a syncer: its newest merges, and those that it keeps for rollbacks.

A syncer saves what it has merged, in folders like `merge-000000012`. With a large model it has a
file for each fragment. It writes those that were merged, and takes the others over by hard links;
its two checkpoints share no file. One of several syncers that divide the fragments saves only its
own, and takes only those from a checkpoint of the whole model.

The merges for rollbacks are hard links, named by rounds (`SyncerRounds`).

A syncer has no rounds, and each learner its own. A merge is kept for a round when a learner has
completed that round and none the next. So it is at least as new as the checkpoints of the learners
that it names. Those of slower learners would have later merges in them, and are not used.
A syncer that does not save each merge saves one for such a round, when it can name most learners.
If a learner has completed the next round by then, the round gets the merge that was saved before,
and after a rollback the syncer takes the newer weights from the learners' checkpoints.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from itertools import starmap
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor

from gossamer.cluster.checkpoints.checkpoint import (
    Checkpoints,
    Snapshot,
    fill_targets,
    restored_state,
    stored_counters,
)
from gossamer.comm.context import MethodState
from gossamer.comm.state import state_scalars, state_tensors
from gossamer.core.files.checkpoint_folders import remove
from gossamer.core.files.run_files import ROUND_PREFIX
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.decoupled.updates.downlink import KEPT_ERROR
from gossamer.errors import CheckpointError
from gossamer.runtime.membership.lineage import last_generation
from gossamer.runtime.membership.protocol import Rollback
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.membership.settings import CHECKPOINTS_KEPT
from gossamer.stored.checkpoints import has_other_cut
from gossamer.training.layout import gather, length_of


class Remainder(NamedTuple):
    """The bytes of a learner's state that a syncer keeps beside the weights."""

    round: int
    file: str  # its name in a checkpoint, which no other content has
    content: Tensor


class SyncerCheckpoints(Checkpoints):
    """The states of one syncer after its newest merges, on disk."""

    stem = "merge-"
    digits = 9
    file = "syncer.safetensors"
    kept = 2
    remainder: Remainder | None = None  # the newest, which is saved with each merge

    def save(
        self,
        state: MethodState,
        parts: Mapping[str, Sequence[slice]] | None = None,
        share: SyncerShare | None = None,
        number: int | None = None,
    ) -> int:
        """Write a `snapshot` of the state, wait until it is on disk, and return its number.

        Raises `OSError` where the disk is full or may not be written to; what was there stays.
        """
        snapshot = self.snapshot(state, parts, share, number)
        self.write(snapshot)
        return snapshot.number

    def snapshot(
        self,
        state: MethodState,
        parts: Mapping[str, Sequence[slice]] | None = None,
        share: SyncerShare | None = None,
        number: int | None = None,
    ) -> Snapshot:
        """Return the content of a checkpoint of the state, without copying it.

        Args:
            parts: see `gossamer.methods.base.Method.syncer_parts`. Each gets a file, which is
                written only if it is new. Its tensors are named "vector@offset", by their offsets
                in the whole model. A part without slices is another syncer's.
            share: what the state's vectors hold of the model; None: all of it.
            number: the merges so far, which replays count; None: one more than was saved.
        """
        if number is None:
            number = max(self.numbers(), default=-1) + 1
        tensors = state_tensors(state)
        vectors = {}
        if parts:
            vectors = {name: tensors.pop(name) for name in state.in_parts}
        files = {
            f"{part}.safetensors": {
                f"{name}@{piece.start}": vector[piece if share is None else share.local(piece)]
                for name, vector in vectors.items()
                for piece in slices
            }
            for part, slices in (parts or {}).items()
            if slices and (share is None or share.holds(slices))
        }
        for index, part in enumerate(parts or ()):  # a rounding error changes with its fragment
            error = f"residuals.{KEPT_ERROR}{index}"
            if error in tensors:
                files[f"{part}.safetensors"][error] = tensors.pop(error)
        document: dict[str, Any] = {"state": state_scalars(state), "parts": list(files)}
        if share is not None and not share.is_whole:
            document["share"] = _bounds(share)
        if parts and not all(parts.values()):
            document["num_values"] = sum(map(length_of, parts.values()))
        remainder = self.remainder
        if remainder is not None:
            files[remainder.file] = {"content": remainder.content}
            document["remainder"] = [remainder.round, remainder.file]
        return Snapshot(number, tensors, document, files)

    def offer(self) -> Offer:
        """Return the valid checkpoints; none if they hold other parts of the model than today's."""
        offer = super().offer()
        newest = self.about(max(offer.numbers)) if offer.numbers else {}
        return Offer.of({}) if has_other_cut(newest) and "share" in newest else offer

    def load_remainder(self) -> None:
        """Take the `remainder` of the newest checkpoint."""

        def read(number: int) -> Remainder | None:
            if not self.about(number).get("remainder"):
                return None
            round_index, file = self.about(number)["remainder"]
            return Remainder(round_index, file, self._tensors(number, file)["content"])

        self.remainder = self._read_newest(read, self.numbers())

    def load(
        self,
        blank: MethodState,
        share: SyncerShare | None = None,
        needed: SyncerShare | None = None,
    ) -> MethodState:
        """Return the newest state, whose tensors are `blank`'s; see `snapshot` for `share`.

        Args:
            needed: parts outside it may stay unread, so the caller must give them up; None: all.

        Raises `Damaged`, after which `blank` is unusable, and `CheckpointError` if there is no
        checkpoint or it is of another model.
        """
        numbers = self.numbers()
        if not numbers:
            raise CheckpointError(f"{self.root} holds no checkpoint of a syncer")
        with self._reading(numbers[-1]):
            if share is not None and share.is_whole and needed is not None:
                held = self.newest_share(share.numel)
                if not held.is_whole:
                    return self._load_unpacked(numbers[-1], blank, held)
            return self._load(numbers[-1], blank, share, needed)

    def newest_share(self, model_numel: int) -> SyncerShare:
        """Return the fixed share of the newest checkpoint; the whole model if it has none."""
        numbers = self.numbers()
        bounds = self.about(numbers[-1]).get("share") if numbers else None
        return SyncerShare(starmap(slice, bounds or [(0, model_numel)]), model_numel)

    def _load_unpacked(self, number: int, blank: MethodState, held: SyncerShare) -> MethodState:
        """Load the checkpoint of a fixed share into a state with vectors for the whole model."""
        whole = {name: getattr(blank, name) for name in blank.in_parts}
        packed = {name: vector.new_empty(held.numel) for name, vector in whole.items()}
        state = self._load(number, replace(blank, **packed), held, None)
        for name, vector in whole.items():
            for piece in held.slices:
                vector[piece] = packed[name][held.local(piece)]
        return replace(state, **whole)

    def _load(
        self, number: int, blank: MethodState, share: SyncerShare | None, needed: SyncerShare | None
    ) -> MethodState:
        document, saved = self._content(number)
        path = self._folder(number) / self.file
        tensors = state_tensors(blank)
        resized = {*blank.by_learner, *stored_counters(document, blank)}
        fixed = {name: tensor for name, tensor in tensors.items() if name not in resized}
        if "share" in document and (share is None or document["share"] != _bounds(share)):
            raise CheckpointError(f"{path} is of another model, or of another syncer's fragments")
        files = [self._tensors(number, name) for name in document.get("parts", ())]
        own: Mapping[str, Tensor] = saved
        if files or "num_values" in document:
            vectors = {name: fixed.pop(name) for name in blank.in_parts}
            tensors |= _read_parts(files, vectors, share, document.get("num_values"), needed)
        elif share is not None and not share.is_whole and "share" not in document:
            own = {
                name: _share_of(path, saved[name], share) if name in blank.in_parts else saved[name]
                for name in saved
            }
        self._written.clear()  # merges that were lost are made again, under the same names
        return restored_state(path, blank, tensors | fill_targets(path, own, fixed), document)

    def _is_abandoned(self, rollbacks: Sequence[Rollback], generation: int, number: int) -> bool:
        return generation < last_generation(rollbacks)  # `SyncerRounds` has the earlier ones

    def forget(self) -> None:
        """Remove all checkpoints, because the run starts over."""
        self._written.clear()
        for number in self._found():
            remove(self._folder(number))


def _bounds(share: SyncerShare) -> list[list[int]]:
    return [[piece.start, piece.stop] for piece in share.slices]


def _share_of(path: Path, whole: Tensor, share: SyncerShare) -> Tensor:
    """Return a syncer's share of a vector [P] from `path`. Raises `CheckpointError`."""
    if whole.shape != (share.model_numel,):
        raise CheckpointError(f"{path} is of another model")
    return gather(whole, share.slices)


def _read_parts(
    files: Sequence[StoredTensors],
    vectors: dict[str, Tensor],
    share: SyncerShare | None,
    num_values: int | None,
    needed: SyncerShare | None,
) -> dict[str, Tensor]:
    """Fill vectors from their parts' files; return the other tensors. Raises `CheckpointError`.

    Args:
        num_values: of each vector in the files; None: all.
    """
    others: dict[str, Tensor] = {}
    missing = sum(len(vector) if num_values is None else num_values for vector in vectors.values())
    for file in files:
        pieces = _pieces_in(file)
        if needed is not None and pieces and not any(map(needed.local, pieces.values())):
            missing -= length_of(list(pieces.values()))
            continue
        others |= {name: file[name] for name in file if name not in pieces}
        for key, piece in pieces.items():
            name = key.partition("@")[0]
            local = piece if share is None else share.local(piece)
            if local is None and share is not None and piece.stop <= share.model_numel:
                continue  # another syncer's
            target = None
            if local is not None and name in vectors:
                target = vectors[name][local]
            if target is None or not file.fits(key, target):
                raise CheckpointError(f"{file.path} is of another model")
            file.read_into(key, target)
            missing -= len(target)
    if missing:
        raise CheckpointError(f"{files[0].path.parent} is of another model")
    return others


def _pieces_in(file: StoredTensors) -> dict[str, slice]:
    """Return the range of the model for each tensor of a file that is named "vector@offset"."""
    offsets = {key: int(key.partition("@")[2]) for key in file if "@" in key}
    return {key: slice(start, start + file.form(key)[0].numel()) for key, start in offsets.items()}


class SyncerRounds(Checkpoints):
    """The kept merges of one syncer, by rounds, in the folder of its `merges`.

    Args:
        fetch: gets a round's folder, by name, from the syncer's URL.
    """

    stem = ROUND_PREFIX
    digits = 6
    file = SyncerCheckpoints.file
    kept = CHECKPOINTS_KEPT

    def __init__(
        self,
        merges: SyncerCheckpoints,
        fetch: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(merges.root, merges.run_id)
        self.merges = merges
        self._fetch = fetch
        self._passed: dict[int, int] = {}  # rounds by learner
        self._due: set[int] = set()

    def note(self, passed: Mapping[int, tuple[int, int]], is_due: Callable[[int], bool]) -> None:
        """Note the rounds that learners have completed, without using the disk.

        Args:
            passed: by learner, its completed rounds and its own rounds between checkpoints.
            is_due: says whether the run saves a round.
        """
        leading = max([1, *self._passed.values(), *self.labels()])
        self._due |= {
            number
            for learner, (done, every) in passed.items()
            for number in range(max(leading, self._passed.get(learner, done - 1) + 1), done + 1)
            if self.retention.is_milestone(number)
            or (number % every == 0 if every else is_due(number))
        }
        self._passed |= {learner: done for learner, (done, _) in passed.items()}

    def take_due(self, awaited: Collection[int] = ()) -> dict[int, list[int]]:
        """Return the noted rounds that need a merge, each with the learners that have completed it.

        The newest round is held back while one of the `awaited` learners is in it.
        """
        leading = max(self._passed.values(), default=0)
        is_open = any(self._passed.get(learner) == leading - 1 for learner in awaited)
        due = self._due - ({leading} if is_open else set())
        self._due -= due
        return {n: sorted(m for m, done in self._passed.items() if done >= n) for n in due}

    def overtaken(self, due: Mapping[int, list[int]]) -> dict[int, list[int]]:
        """Return the rounds of `take_due` for which the syncer's present weights are too new."""
        leading = max(self._passed.values(), default=0)
        return {number: learners for number, learners in due.items() if number < leading}

    def keep(self, due: Mapping[int, list[int]]) -> bool:
        """Keep the newest saved merge for the rounds of `take_due`.

        Returns whether a round is new, or now has all learners: the two times to copy it to a URL.
        """
        merge = max(self.merges.numbers())
        marks = {number: {"milestone": self.retention.is_milestone(number)} for number in due}
        is_news = False
        for number in sorted(self.retention.kept(marks)):
            is_news |= number not in self.labels() or len(due[number]) == len(self._passed)
            self.link(number, self.merges, merge, {"merge": merge, "learners": due[number]})
        self._prune()
        if merge:  # the first weights have no training in them, and take as much room as a round
            self.merges.discard(0)
        return is_news

    def restore_newest(self) -> None:
        """Replace the merges by the newest round's, if that is newer, as after a lost disk."""
        rounds, merges = self.offer(), self.merges.offer()
        if not rounds.numbers:
            return
        newest = rounds.numbers[-1]
        merge = self.labels()[newest]["merge"]
        if (rounds.generation, merge) <= (merges.generation, max(merges.numbers, default=-1)):
            return
        if not self.verify(newest):  # it may share its files with a merge that was damaged
            self.restore_newest()
            return
        self.merges.forget()
        marks = {"milestone": False, "generation": rounds.generation}
        self.merges.link(merge, self, newest, marks)

    def abandon(self, rollbacks: Sequence[Rollback]) -> None:
        """Also make the merge of the rollback's round the only one, unless that has been done."""
        super().abandon(rollbacks)
        merges = self.merges
        to = rollbacks[-1].to_round
        if merges.offer().generation < last_generation(rollbacks):
            self._passed.clear()
            self._due.clear()
            if self._fetch is not None and not self.verify(to):
                self._fetch(self._folder(to).name)
                self.damaged()  # it may have replaced one
            if self.verify(to):
                merges.link(self.labels()[to]["merge"], self, to, {"milestone": False})
        merges.abandon(rollbacks)
