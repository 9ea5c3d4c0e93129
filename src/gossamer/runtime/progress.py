"""A process's activity and progress counters, which it reports to the coordinator.

A worker keeps its lease as long as it makes progress within the deadline: steps, messages or moving
bytes. Bytes do not count during training, as a worker whose training hangs continues to receive.

Two figures follow the single steps: the pauses in a program's loop, such as a validation
(`LoopPauses`), and the newest training loss, for progress lines and the status (`RecentLoss`).
"""

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import median_low
from typing import Any, Literal

from gossamer.comm.traffic import Tag
from gossamer.comm.transfers import WEIGHTS_WAIT_S, Transfers
from gossamer.core.metrics import EFFECTIVE_STEPS, LINK_SHORTFALL
from gossamer.runtime.membership.exchanges import FAILED_EXCHANGES, RETRIES
from gossamer.runtime.membership.protocol import PEERS_SHOWN, Blame, TransferState, UpdateNorms
from gossamer.runtime.performance.costs import RoundSums, Tally
from gossamer.runtime.performance.goodput import DISCARDED

_BLOCK = 32  # steps that are judged together, as a loop's pace may change during a run
_PAUSE_FACTOR = 3  # shorter steps than so many usual ones may just have long examples
_PAUSE_LEAST_S = 0.1  # shorter ones may be waits for a core, or for a GPU's queue
STEPS_LEAST = 10  # the mean of fewer would jump with their batches


class LoopPauses:
    """Sums the time by which steps have far exceeded the usual one.

    One thread adds steps, and any may read the sum.
    """

    def __init__(self) -> None:
        self._state: tuple[float, list[float]] = (0.0, [])  # of judged steps; the newer steps
        self._first_steps_s: list[float] = []

    def add_step(self, seconds: float) -> None:
        """Take the time from the end of one step to that of the next."""
        judged_s, recent = self._state
        recent.append(seconds)
        if len(self._first_steps_s) < _BLOCK:
            self._first_steps_s.append(seconds)
        if len(recent) == 2 * _BLOCK:
            self._state = (judged_s + _pauses_s(recent[:_BLOCK]), recent[_BLOCK:])

    def total_s(self) -> float:
        """Return the pauses so far."""
        judged_s, recent = self._state
        return judged_s + _pauses_s(list(recent))

    def first_s(self) -> float:
        """Return the pause of the first step, as for compiling."""
        steps_s = list(self._first_steps_s)
        return _pauses_s(steps_s, count=1)


def _pauses_s(steps_s: list[float], count: int | None = None) -> float:
    """Return the pauses of some steps, or of their first `count`."""
    if not steps_s:
        return 0.0
    usual_s = median_low(steps_s)
    limit_s = max(_PAUSE_FACTOR * usual_s, usual_s + _PAUSE_LEAST_S)
    return sum(seconds - usual_s for seconds in steps_s[:count] if seconds > limit_s)


class RecentLoss:
    """Keeps the fewest of the newest sums of losses that cover `STEPS_LEAST` steps."""

    def __init__(self) -> None:
        self._sums: deque[tuple[float, int]] = deque()
        self._num_steps = 0

    def add(self, total: float, num_steps: int) -> None:
        """Take the sum of some steps' losses."""
        if not num_steps:
            return
        self._sums.append((total, num_steps))
        self._num_steps += num_steps
        while self._num_steps - self._sums[0][1] >= STEPS_LEAST:
            _, dropped_steps = self._sums.popleft()
            self._num_steps -= dropped_steps

    def mean(self) -> float | None:
        """Return the mean loss; None if there is none, or if it is not finite."""
        if not self._num_steps:
            return None
        mean = sum(total for total, _ in self._sums) / self._num_steps
        return mean if math.isfinite(mean) else None


class Activity:
    """Tracks what a worker is doing, and how much of the round it has spent on that.

    Attributes:
        trainings, waits: the numbers of training calls, and of waits for peers, under way.
        sent_to: the bytes that it has sent to each peer in this round.
        last_sent_to: workers that it sent something to in the previous round.
    """

    def __init__(self) -> None:
        self.trainings = 0
        self.waits = 0
        self._since_s: float | None = None  # None: it has passed no boundary
        self._hidden_s = 0.0
        self._training_s = 0.0
        self._blocked_s = 0.0
        self.sent_to = Counter[int]()
        self.last_sent_to: tuple[int, ...] = ()
        self._all_hidden_s = 0.0

    @contextmanager
    def during(self, kind: Literal["trainings", "waits"]) -> Iterator[None]:
        """Count a training, or a wait for peers, as under way."""
        self._count()
        setattr(self, kind, getattr(self, kind) + 1)
        try:
            yield
        finally:
            self._count()
            setattr(self, kind, getattr(self, kind) - 1)

    def forget_round(self) -> None:
        """Discard the times of the last round, as another process of the worker continues."""
        self._since_s = None
        self.trainings = 0
        self.waits = 0

    def end_round(self) -> dict[str, Any] | None:
        """Return the times of the round that ends now; None if this process did not begin it.

        `hidden_s` is the time in which the worker trained and waited for peers at once: training
        hides that part of the communication.
        """
        self._count()
        self.last_sent_to = tuple(sorted(self.sent_to))
        times = {
            "hidden_s": self._hidden_s,
            "training_s": self._training_s,
            "blocked_s": self._blocked_s,
            "sent_to": list(self.last_sent_to),
        }
        was_seen = self._since_s is not None
        self._since_s = asyncio.get_running_loop().time()
        self._hidden_s = 0.0
        self._training_s = 0.0
        self._blocked_s = 0.0
        self.sent_to.clear()
        return times if was_seen else None

    def hidden_s(self) -> float:
        """Return the time, in all rounds until now, in which training has hidden communication."""
        self._count()
        return self._all_hidden_s

    def _count(self) -> None:
        if self._since_s is None:
            return
        now_s = asyncio.get_running_loop().time()
        passed_s = now_s - self._since_s
        self._since_s = now_s
        if not self.trainings:
            self._blocked_s += passed_s
        elif self.waits:
            self._hidden_s += passed_s
            self._all_hidden_s += passed_s
        else:
            self._training_s += passed_s


PROGRESS_BYTES = 1 << 16  # more than votes, which are sent in a standstill too


@dataclass
class Progress(Activity):
    """Counts of a worker's work so far, and its present activity."""

    train_ns: int = 0
    samples: int = 0
    failed_transfers: int = 0
    records: dict[str, list[float]] = field(default_factory=dict)  # name: [count, sum]
    rounds_completed: int = 0
    round_started: int = -1
    loss: float | None = None  # mean training loss of the newest round; None where not finite
    counter: int = 0  # steps, messages received, boundaries, and what `count` adds
    repeats: bool = False  # an average of this round has failed, or waited for a deadline
    lost_s: float = 0.0  # of training whose work a crash or an eviction has undone
    settled_s: float = 0.0  # useful time at the last boundary
    settled_rounds: int = 0  # completed there
    round_useful_s: float = 0.0  # of the round before it

    def __post_init__(self) -> None:
        super().__init__()
        # By peer and phase: timeouts since its last message of that phase.
        self.in_vain_s: dict[tuple[int, int], float] = {}
        self.blame: Blame | None = None  # in this round
        self.update_norms: UpdateNorms | None = None
        self._moved = 0
        self._letter_waits = 0
        self.sums = RoundSums(rounds=0)
        self.aside_s = 0.0  # of the training time, in which a user's loop took no steps
        self.pauses = LoopPauses()  # in the rest of that time
        self.recent_loss = RecentLoss()
        self.first_weights_s = 0.0  # see `Tally`
        self._aside_before_s = 0.0  # at the last boundary
        self.arithmetic_s = 0.0  # on the wall clock, so with the waits for a core
        self._discarded_before_s = self.discarded_s()  # in a resumed simulation
        self.transfers = Transfers(self.record)

    def record(self, name: str, value: float) -> None:
        """Add a value to the records of a metric."""
        cell = self.records.setdefault(name, [0.0, 0.0])
        cell[0] += 1
        cell[1] += value

    def transfer(self) -> TransferState | None:
        """Return the transfer of weights that holds the process up longest; None without any."""
        states = [
            TransferState(
                purpose=transfer.purpose,
                num_bytes=round(transfer.num_bytes),
                moved_bytes=round(transfer.moved_bytes()),
                seconds=transfer.seconds(),
                left_s=transfer.left_s(),
                blocks=transfer.blocks,
            )
            for transfer in self.transfers.under_way
        ]
        return max(states, key=lambda state: (state.blocks, state.left_s or 0.0), default=None)

    def count_failed_transfer(self) -> None:
        """Count a message that was awaited in vain, or a letter that was lost on its way."""
        self.failed_transfers += 1

    def end_round(self) -> dict[str, Any] | None:
        sent = list(self.sent_to.values())
        times = super().end_round()
        if times is not None:
            sums = self.sums
            train_s = times["training_s"] + times["hidden_s"]
            aside_s = min(train_s, self.aside_s - self._aside_before_s)
            self._aside_before_s = self.aside_s
            merges, merged_steps = self.records.get(EFFECTIVE_STEPS, (0.0, 0.0))
            self.sums = RoundSums(
                rounds=sums.rounds + 1,
                train_s=sums.train_s + (train_s - aside_s),
                blocked_s=sums.blocked_s + times["blocked_s"],
                hidden_s=sums.hidden_s + times["hidden_s"],
                discarded_s=self.discarded_s() - self._discarded_before_s,
                sent_bytes=sums.sent_bytes + sum(sent),
                pair_bytes=sums.pair_bytes + max(sent, default=0),
                merges=(merges, merged_steps),
                sizes_merges=LINK_SHORTFALL in self.records,
            )
        return times

    def train_s(self) -> float:
        """Return the time in which it has trained."""
        return self.train_ns / 1e9

    def own_work_s(self) -> float:
        """Return the time of a user's program beside its steps, as for evaluation."""
        return 0.0

    def epoch_work_s(self) -> float:
        """Return the part of `own_work_s` between two epochs."""
        return 0.0

    def discarded_s(self) -> float:
        """Return the training time whose work the method has discarded."""
        return self.records.get(DISCARDED, (0.0, 0.0))[1]

    def weights_wait_s(self) -> float:
        """Return the time for which it has waited for transfers of weights."""
        return self.records.get(WEIGHTS_WAIT_S, (0.0, 0.0))[1]

    def mean_of(self, name: str) -> float | None:
        """Return the mean of a metric's records; None without any."""
        count, total = self.records.get(name, (0.0, 0.0))
        return total / count if count else None

    def overhead_s(self, handling_s: float = 0.0) -> float:
        """Return the time that merges have taken from training; see `LetterContext`."""
        return 0.0

    def compute[R](self, work: Callable[[], R]) -> R:
        """Return the result of a method's tensor arithmetic, which a real process times."""
        return work()

    def useful_s(self) -> float:
        """Return the training time whose work reaches the model; see `performance.goodput`."""
        return self.train_s() - self.discarded_s() - self.lost_s - self.aside_s

    def settle(self) -> None:
        """Note a boundary or an interim checkpoint: the work before it outlives this process."""
        useful_s = self.useful_s()
        if self.rounds_completed != self.settled_rounds:
            self.round_useful_s = useful_s - self.settled_s
        self.settled_s = useful_s
        self.settled_rounds = self.rounds_completed

    def mark(self, name: str, count: int | None = None) -> None:
        """Note that one of `metrics.AGES` was done now, for the `count`-th time; in real runs."""

    def lose_round(self) -> None:
        """Count the training since the last boundary as lost."""
        self.lost_s += max(0.0, self.useful_s() - self.settled_s)

    def count(self) -> None:
        """Count progress of the communication, except during training: that may hang meanwhile."""
        if not self.trainings:
            self.counter += 1

    def count_bytes(self, total: int) -> None:
        """Count the bytes that have moved so far, as a transfer may take longer than a lease."""
        before = self._moved
        self._moved = total // PROGRESS_BYTES
        if self._moved > before:
            self.count()

    @contextmanager
    def waiting_for_letter(self) -> Iterator[None]:
        """Count a wait for a letter as under way; it has a time limit of its own."""
        self._letter_waits += 1
        try:
            yield
        finally:
            self._letter_waits -= 1

    def count_letter_wait(self) -> None:
        """Count a timed wait for a letter as progress, since it holds up no other worker."""
        if self._letter_waits:
            self.count()

    def note_in_vain(self, src: int, tag: Tag, waited_s: float) -> None:
        """Add the time that a stalled average has waited in vain for a peer's message."""
        self.in_vain_s[src, tag.phase] = self.in_vain_s.get((src, tag.phase), 0.0) + waited_s

    def of_failures(self) -> dict[str, Any]:
        """Return the counts of repeated averages and failed exchanges, for a report or summary."""
        return {name: int(self.records.get(name, (0,))[0]) for name in (RETRIES, FAILED_EXCHANGES)}

    def of_waiting(self) -> dict[str, Any]:
        """Return the fields of a report that describe the waits for peers."""
        in_vain_s: dict[int, float] = {}
        for (peer, _), seconds in self.in_vain_s.items():
            in_vain_s[peer] = in_vain_s.get(peer, 0.0) + seconds
        return {
            "waiting": self.is_waiting,
            "repeats": self.repeats,
            "blame": self.blame,
            "in_vain_s": tuple(in_vain_s.items())[:PEERS_SHOWN],
            "trains": self.trainings > 0,
        }

    @property
    def is_waiting(self) -> bool:
        """Return whether the worker does nothing but wait for peers, each time up to a deadline."""
        return self.waits > 0 and self.trainings == 0


def tally_of(
    progress: Progress, inner_steps: int, *, alive_s: float, bytes_sent: int, transfer_s: float
) -> Tally:
    """Return the sums of a process whose examples are the samples of its finished trainings."""
    sized_merges, shortfall_sum = progress.records.get(LINK_SHORTFALL, (0, 0))
    merges, merged_steps = progress.records.get(EFFECTIVE_STEPS, (0, 0))
    return Tally(
        examples=max(0, progress.samples),
        examples_s=max(0.0, progress.train_ns / 1e9 - progress.aside_s),
        alive_s=alive_s,
        stepping_s=max(0.0, progress.useful_s() + progress.discarded_s() + progress.lost_s),
        discarded_s=progress.discarded_s(),
        own_work_s=progress.own_work_s(),
        pauses_s=progress.pauses.total_s(),
        epoch_work_s=progress.epoch_work_s() + progress.pauses.first_s(),
        bytes_sent=bytes_sent,
        transfer_s=transfer_s,
        weights_wait_s=progress.weights_wait_s(),
        first_weights_s=progress.first_weights_s,
        sized_merges=sized_merges,
        shortfall_sum=shortfall_sum,
        merges=merges,
        merged_rounds=max(0, merged_steps) / inner_steps,
    )
