"""A host's budget: what a run needs of its disk and its memory, and what it may keep there.

Each process has `Needs`, and those of the processes that share a disk add up. `fit` gives the room
away in this order:

1. the result, and a Trainer's own checkpoints. A run that lacks room for these is refused;
2. the model that a program saves after its loop, and the run's records;
3. two checkpoints of the worker's weights and data position (`Snapshot.weights_only`). Where they
   lack room of their own, they take that of the result and the program's model until the end;
4. a checkpoint of the syncer, a full one of the worker, and a second one of the syncer;
5. the syncer's update log, which serves all sites, and the worker's; or a part of them;
6. further checkpoints.

The functions are pure, so that real runs and the planner share them.
"""

import math
from collections.abc import Iterable
from dataclasses import asdict, dataclass

from gossamer.core.units import format_bytes
from gossamer.decoupled.storage.update_log import KEPT_COPIES, SERVED_COPIES
from gossamer.runtime.membership.checkpoint_plan import older_kept
from gossamer.runtime.membership.settings import CHECKPOINTS_KEPT

CANDIDATES_MAX = 32
"""The evaluated checkpoints that may wait for the choice of the best round, if there is room."""

SMALL_FILES_BYTES = 1 << 20
"""The room for a model's configuration and the summary, which counts as a part of the result."""

RECORDS_BYTES = 4 << 20
"""A worker's `Needs.records`. Longer ones take the room of obsolete checkpoints."""


@dataclass(frozen=True, kw_only=True)
class Needs:
    """The bytes that one process needs, or several together.

    Args:
        result: a worker's files with the final model.
        program: the most that a Trainer's own checkpoints take at once.
        final_save: the model that the program or the launcher is likely to save at the end.
        records: journals, tapes and logs of text, a Trainer's small files, and its best weights.
        worker_checkpoint, syncer_checkpoint: one of each worker, and one of each syncer.
        checkpoints: how many of these the run's settings ask for; see `checkpoints_wanted`.
        worker_weights: one weights-only checkpoint of each worker.
        worker_log, syncer_log: the update logs at their full length.
        memory: the host memory that is yet to be allocated, and without which nothing trains.
        memory_copy: the copies from which checkpoints are written during training.
    """

    result: int = 0
    program: int = 0
    final_save: int = 0
    records: int = 0
    worker_checkpoint: int = 0
    syncer_checkpoint: int = 0
    checkpoints: int = 0
    worker_weights: int = 0
    worker_log: int = 0
    syncer_log: int = 0
    memory: int = 0
    memory_copy: int = 0

    @property
    def least_disk(self) -> int:
        """The disk space without which the run is refused."""
        return self.result + self.program

    @property
    def checkpoints_disk(self) -> int:
        """The disk space of all checkpoints that the settings ask for."""
        return self.checkpoints * (self.worker_checkpoint + self.syncer_checkpoint)

    @property
    def log(self) -> int:
        """The disk space of all update logs."""
        return self.worker_log + self.syncer_log

    @property
    def disk(self) -> int:
        """The disk space with which the run keeps all that its settings ask for."""
        return self.least_disk + self.final_save + self.records + self.checkpoints_disk + self.log


def total(needs: Iterable[Needs]) -> Needs:
    """Return the needs of processes that share a host."""
    parts = [asdict(part) for part in needs]
    sums = {name: sum(part[name] for part in parts) for name in asdict(Needs())}
    sums["checkpoints"] = max((part["checkpoints"] for part in parts), default=0)
    return Needs(**sums)


def log_bytes(weights_bytes: float, *, has_snapshots: bool = True) -> int:
    """Return the full length of the update log of a process that holds these weights.

    A syncer beside a worker has no snapshots.
    """
    return round((KEPT_COPIES if has_snapshots else SERVED_COPIES) * weights_bytes)


def checkpoints_wanted(
    num_rounds: float,
    every: int,
    round_s: float = 0.0,
    *,
    newest: int = CHECKPOINTS_KEPT,
    milestone_every: int = 0,
) -> int:
    """Return the most checkpoints that a process holds at once, with the one that it writes.

    Args:
        every: the rounds between two; 0: only a stop is saved.
        round_s: the length of a round; 0: unknown.
        newest, milestone_every: `cluster.keep_checkpoints` and `cluster.milestone_every`.
    """
    milestones = int(num_rounds // milestone_every) if milestone_every else 0
    if not every:
        return milestones
    kept = newest + older_kept(every * round_s)
    if newest == CHECKPOINTS_KEPT and every >= CHECKPOINTS_KEPT:  # see `newest_kept`
        kept -= 1
    # A run saves its first round, those that fall due, and its last.
    num_saved = 1 + math.ceil((num_rounds - 1) / every)
    return min(min(kept + 1, num_saved) + milestones, math.ceil(num_rounds))


@dataclass(frozen=True, kw_only=True)
class Budget:
    """The limits on the checkpoints, logs and copies of each of a host's processes.

    Args:
        worker_checkpoints, syncer_checkpoints: the most full ones at once, with the one being
            written.
        saves_in_turns: not even two weights-only checkpoints fit, so a site replaces its only one
            while other sites keep theirs.
        worker_log_share, syncer_log_share: of the update log's full length, from 0 to 1.
        copies_in_memory: checkpoints are written from a copy, while training goes on.
    """

    worker_checkpoints: int
    syncer_checkpoints: int
    saves_in_turns: bool
    worker_log_share: float
    syncer_log_share: float
    copies_in_memory: bool


def copies_fit(copy_bytes: float, free_memory: float | None) -> bool:
    """Return whether copies for checkpoints take at most half of the free memory, if that is known.

    The other half is for activations and messages, which are freed between rounds.
    """
    return free_memory is None or 2 * copy_bytes <= free_memory


def fit(needs: Needs, disk: float, memory: float | None = None) -> Budget:
    """Return the budget of a host; see `refusal` for one that lacks room for the least.

    Args:
        disk: the bytes that are free, and those that the run's files take already.
        memory: the bytes that are free; None: unknown.
    """
    spare = max(0.0, disk - needs.least_disk - needs.final_save - needs.records)

    def take(size: int) -> int:
        """Set one checkpoint's room aside, and return 1; 0 if it does not fit."""
        nonlocal spare
        if size > spare:
            return 0
        spare -= size
        return 1

    def take_share(size: int) -> float:
        """Set as much of a log's room aside as fits, and return that share."""
        nonlocal spare
        taken = min(spare, size)
        spare -= taken
        return taken / size if size else 1.0

    def take_worker(count: int) -> int:
        """Do as `take` does for the next full checkpoint; the first two replace the weights'."""
        replaced = needs.worker_weights if count < 2 else 0
        return take(max(0, needs.worker_checkpoint - replaced)) if has_weights else 0

    has_weights = take(2 * needs.worker_weights)
    if not has_weights:
        spare = 0.0
    syncer = take(needs.syncer_checkpoint)
    worker = take_worker(0)
    syncer += take(needs.syncer_checkpoint)
    syncer_log_share = take_share(needs.syncer_log)
    worker_log_share = take_share(needs.worker_log)
    for _ in range(needs.checkpoints + CANDIDATES_MAX):
        worker += take_worker(worker)
        if syncer < max(worker, needs.checkpoints):
            syncer += take(needs.syncer_checkpoint)
    free_memory = None if memory is None else memory - needs.memory
    return Budget(
        worker_checkpoints=worker,
        syncer_checkpoints=syncer,
        saves_in_turns=disk - needs.program - needs.records < 2 * needs.worker_weights,
        worker_log_share=worker_log_share,
        syncer_log_share=syncer_log_share,
        copies_in_memory=copies_fit(needs.memory_copy, free_memory),
    )


def refusal(needs: Needs, disk: float, memory: float | None, folder: object) -> str | None:
    """Return why a host cannot train at all, and the remedy; None if it can. See `fit`."""
    if memory is not None and needs.memory > memory:
        return (
            f"the method's state needs {format_bytes(needs.memory)} of host memory, and "
            f"{format_bytes(memory)} are free; free some, or train fewer parameters"
        )
    if needs.least_disk <= disk:
        return None
    purposes = "for the trained model"
    remedy = "make room, or choose a folder on another disk (--out; with --hosts, --host-folder)"
    if needs.program:
        purposes = (
            f"({format_bytes(needs.result)} for the trained model, and "
            f"{format_bytes(needs.program)} for the Trainer's own checkpoints)"
        )
        remedy += (
            ", or let the Trainer keep fewer checkpoints: without `save_total_limit` all that a "
            "Hugging Face Trainer plans count, even if a callback stops it early"
        )
    return (
        f"the disk of {folder} has {format_bytes(disk)} for this run, which needs at least "
        f"{format_bytes(needs.least_disk)} {purposes}, and {format_bytes(needs.disk)} with all "
        f"its checkpoints; {remedy}"
    )


def cuts(needs: Needs, budget: Budget) -> list[str]:
    """Return in words what a budget keeps less of on the disk than the settings ask for."""
    found = []
    for owner, size, count, least in (
        (" of the worker", needs.worker_checkpoint, budget.worker_checkpoints, "weights-only"),
        (" of the syncer", needs.syncer_checkpoint, budget.syncer_checkpoints, "no"),
    ):
        if size and count < needs.checkpoints:
            number = f"{count} of {needs.checkpoints}" if count else least
            found.append(f"{number} checkpoints{owner}")
    log = budget.worker_log_share * needs.worker_log + budget.syncer_log_share * needs.syncer_log
    if log < needs.log:
        found.append("a shorter update log" if log else "no update log")
    return found


def budget_line(needs: Needs, budget: Budget, disk: float, folder: object) -> str | None:
    """Return the line that tells the user what a host does without; None if that is nothing."""
    clauses = []
    if less := cuts(needs, budget):
        clauses.append(
            f"the disk of {folder} has {format_bytes(disk)} for this run, which would use "
            f"{format_bytes(needs.disk)}: the model's room is reserved, and it keeps "
            f"{', '.join(less)}"
        )
    if needs.worker_checkpoint and needs.checkpoints and not budget.worker_checkpoints:
        clauses.append("after a crash this site's optimizer state is reset")
    if not budget.copies_in_memory:
        clauses.append(
            f"memory lacks room for a copy of {format_bytes(needs.memory_copy)}, so training "
            f"waits while checkpoints are written"
        )
    return "; ".join(clauses) or None
