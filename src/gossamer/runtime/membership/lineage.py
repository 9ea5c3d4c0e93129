"""The checkpoints that a run keeps, and those that its rollbacks have abandoned.

A rollback begins a generation. Its checkpoints are those of one round, and nothing else of an
earlier generation is resumed from. Earlier rounds stay, for later rollbacks.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from gossamer.runtime.membership.protocol import SERIES_REPORTED, Rollback, Series
from gossamer.runtime.membership.records import MemberRecord

ALL_SITES = "all_sites"  # in a checkpoint's document
INTERIM = "interim"  # likewise: it is from the middle of its round, and only for a resume
Labels = Mapping[int, Mapping[str, Any]]
"""The documents of checkpoints, by their rounds."""


class Retention(NamedTuple):
    """The rule for keeping checkpoints: the newest few (None: all), milestones, `older` ones."""

    newest: int | None
    milestone_every: int = 0
    older: tuple[int, ...] = ()
    best: tuple[int, ...] = ()  # the best round, and those that may turn out to be

    def is_milestone(self, completed: int) -> bool:
        """Return whether the checkpoint of this round is to stay."""
        return bool(self.milestone_every and completed % self.milestone_every == 0)

    def kept(self, labels: Labels) -> set[int]:
        """Return the checkpoints to keep. Milestones are marked, so they outlast another rule."""
        whole = [number for number in sorted(labels) if not labels[number].get(INTERIM)]
        newest = [*whole[-(self.newest or len(labels)) :], *sorted(labels)[-1:]]
        marked = (number for number, label in labels.items() if label.get("milestone"))
        named = {*self.older, *self.best, whole_round(labels)}
        return {*newest, *marked, *(labels.keys() & named)}


def whole_round(labels: Labels) -> int | None:
    """Return the newest checkpoint that had all sites, in a run whose sites have their own data."""
    return max((number for number, label in labels.items() if label.get(ALL_SITES)), default=None)


def series_of(labels: Labels) -> tuple[Series, ...]:
    """Return checkpoints as evenly spaced series, so that reports do not grow with the run."""
    found: list[tuple[list[int], dict[str, Any]]] = []
    for number, label in sorted(labels.items()):
        about: dict[str, Any] = {key: tuple(label.get(key, ())) for key in ("left_out", "learners")}
        about["generation"] = label.get("generation", 0)
        rounds = found[-1][0] if found and found[-1][1] == about else []
        if len(rounds) == 1 or (rounds and number - rounds[-1] == rounds[1] - rounds[0]):
            rounds.append(number)
        else:
            found.append(([number], about))
    for own, about in found:
        steps = tuple(labels[number].get("steps_completed") for number in (own[0], own[-1]))
        about["inner_steps"] = None if None in steps else steps
    return tuple(
        Series(first=own[0], count=len(own), step=own[1] - own[0] if own[1:] else 1, **about)
        for own, about in found[-SERIES_REPORTED:]
    )


def last_generation(rollbacks: Sequence[Rollback]) -> int:
    """Return the generation of the last rollback, or 0. Of two lists the higher one holds."""
    return rollbacks[-1].generation if rollbacks else 0


def is_abandoned(rollbacks: Iterable[Rollback], generation: int, completed: int) -> bool:
    """Return whether the run has gone back to before a checkpoint."""
    return any(generation < back.generation and completed > back.to_round for back in rollbacks)


def restrict(record: MemberRecord, rollbacks: Sequence[Rollback]) -> None:
    """Let a worker that has saved nothing since the last rollback offer only that one's round."""
    if record.role == "worker" and record.generation < last_generation(rollbacks):
        last = rollbacks[-1]
        has_it = record.worker in last.workers and any(
            last.to_round in series.rounds for series in record.kept
        )
        record.checkpoint_rounds = (last.to_round,) if has_it else ()
        record.generation = last.generation
        record.left_out = ()


def possible_rounds(
    records: Sequence[MemberRecord], rollbacks: Sequence[Rollback], *, are_copies: bool = False
) -> dict[int, tuple[int, ...]]:
    """Return the rounds that the run can go back to, each with the workers that have it.

    Args:
        are_copies: one syncer is enough, as all hold the same state or can take fragments over.
    """
    held: dict[int, dict[int, Series]] = {}
    for record in records:
        for series in () if record.retired else record.kept:
            for completed in series.rounds:
                if not is_abandoned(rollbacks, series.generation, completed):
                    held.setdefault(completed, {})[record.worker] = series
    syncers = {record.worker for record in records if record.role == "syncer"}
    found = {
        completed: _holders(own, (syncers & own.keys() if are_copies else None) or syncers)
        for completed, own in sorted(held.items())
    }
    return {completed: tuple(sorted(workers)) for completed, workers in found.items() if workers}


def _holders(held: Mapping[int, Series], syncers: set[int]) -> set[int]:
    """Return the workers whose checkpoints of one round belong together."""
    if syncers:
        return set(held).intersection(*(held[s].learners if s in held else () for s in syncers))
    newest = max(series.generation for series in held.values())
    workers = {worker for worker, series in held.items() if series.generation == newest}
    return workers.difference(*(held[worker].left_out for worker in workers))
