"""Random fault plans rarely hit the narrow windows of a run's end, so these plans try each one.

A fault begins at each event in the last two rounds of a healthy run, and lasts for a short or a
long time. Or it begins in the second round, and ends at each event in the last two rounds of the
run that it has disturbed. An event is an instant at which the simulator's trace has any entry.
"""

from collections.abc import Iterator
from functools import cache
from itertools import product
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor, nn

from gossamer.comm.codec import codec_of
from gossamer.errors import check
from gossamer.methods import RECOMMENDED, find_method
from gossamer.sim.faults.settings import Faults
from gossamer.sim.trace import Trace
from harnesses.model_plans import (
    Findings,
    Marks,
    Plan,
    Trial,
    marking,
    missing_marks,
)
from harnesses.notices import noticed

ROUNDS, INNER_STEPS, SPEEDS = 6, 3, (1.0, 0.5)
_DEADLINE_S = 10  # so that the fast site can finish before a paused one is evicted
_EARLY_S, _SHORT_S, _LONG_S = 1.2, 1.5, 40.0
_AFTER_S = 1e-6  # so that the event itself takes place
_BLOCK = codec_of("ternary").block  # values that share a scale
_PEERS = {"fast": 0, "slow": 1, "syncer": 2, "hub": 2}  # the hub is coordinator and syncer
_KINDS = {"pause": "hangs", "kill": "crashes", "outage": "outages"}
FAULTS = (*product(_KINDS, ("fast", "slow", "syncer")), ("kill", "hub"))


class Fault(NamedTuple):
    """One fault of one process. A killed syncer loses its disk, unless the hub is killed."""

    kind: str
    target: str
    start_s: float
    end_s: float

    def settings(self) -> Faults:
        """Return the fault as the simulator takes it."""
        start, length_s = {"start": self.start_s}, self.end_s - self.start_s
        details: dict[str, Any] = {"duration": length_s}
        restarts = [start | details] * (self.target == "hub")
        if self.kind == "kill":
            details = {"return_after": length_s, "loses_disk": self.target == "syncer"}
        fault = start | details | {"worker": _PEERS[self.target]}
        return Faults(coordinator_restarts=restarts, **{_KINDS[self.kind]: [fault]})


class MarkedMean(Marks):
    """A task that estimates the mean of noisy points, and leaves `Marks` at no loss.

    Each tensor fills one block of the codec. Marks are larger than the mean's steps, and in the
    same block they would add their rounding errors to the loss.
    """

    def __init__(self, places: int) -> None:
        super().__init__(places)
        noise = torch.randn(places + 64, 2 * _BLOCK, generator=torch.Generator().manual_seed(0))
        noise[:places] /= 4  # the last batch must not decide which replica is best
        self._points = (2 + noise) / 64

    def build(self) -> nn.Module:
        return nn.ParameterList(torch.full([_BLOCK], start) for start in (1.0, 1.0, 0.0, 0.0))

    def loss(self, model: Any, batch: Tensor) -> Tensor:
        marks = super().loss(model, batch % self._places)
        errors = torch.cat([model[2], model[3]]) - self._points[batch]
        return 5 * errors.square().sum(1).mean() + marks - marks.detach()

    def eval_batches(self) -> list[Tensor]:
        return [torch.arange(self._places, len(self._points))]


def _trial(fault: Fault | None) -> Trial:
    kind, preset = find_method(RECOMMENDED)
    method = kind(**preset | {"inner_steps": INNER_STEPS, "fragments": 2})
    faults = fault.settings() if fault else Faults()
    plan = Plan(0, method, ROUNDS, SPEEDS, faults, deadline_s=_DEADLINE_S)
    return Trial(plan, MarkedMean(2 * plan.data_plan(Marks.batch_size).batching.examples))


@cache
def _last_events_s(fault: Fault | None) -> list[float]:
    """Return the instants just after each event, once two rounds' examples are left."""
    trial, events_ns = _trial(fault), set[int]()

    def note(*_: object) -> None:
        if len(trial.programs.steps) >= (ROUNDS - 2) * INNER_STEPS * len(SPEEDS):
            events_ns.add(trial.programs.run.loop.time_ns())

    with patch.object(Trace, "note", note), noticed():
        trial.run(marking(trial.plan.method))
    return sorted({round(at_ns / 1e9 + _AFTER_S, 6) for at_ns in events_ns})


def faults_of(kind: str, target: str) -> Iterator[Fault]:
    """Yield the faults of one of `FAULTS` that begin or end at an event of the last two rounds."""
    for at_s, length_s in product(_last_events_s(None), (_SHORT_S, _LONG_S)):
        yield Fault(kind, target, at_s, round(at_s + length_s, 6))
    lasting = Fault(kind, target, _EARLY_S, _LONG_S)
    yield from (lasting._replace(end_s=at_s) for at_s in _last_events_s(lasting) if at_s < _LONG_S)


def check_end(fault: Fault | None) -> Findings:
    """Raise `InvariantViolated` if a run ends with a bad model, or with a false exit code.

    A run must fail if it lacks any example. Otherwise it may fail only if a site has ended with a
    third of the run's steps unmerged, or if it has no checkpoints: it cannot know whether a lost
    site's last answer was merged, and needs one to train those examples again.
    """
    trial, found = _trial(fault), Findings()
    with noticed() as notices:
        result = trial.run(marking(trial.plan.method))
    trial.hold_final_loss(result, found)
    places = 2 * trial.programs.data_plan.batching.examples
    missing = len(missing_marks(torch.stack([*result.averaged.values()])[:2, :places]))
    warns, failure = "examples_skipped" in notices.codes, trial.failure
    check(warns or not missing, f"{missing} examples are lost without a word")
    records = [trial.programs.run.anchored[worker].record for worker in result.workers]
    is_unmerged = max(max(record.steps) for record in records) > ROUNDS * INNER_STEPS // 3
    may_fail = missing > 0 or is_unmerged or (warns and not trial.plan.faults.has_crashes)
    check(bool(failure) or not missing, f"exit code 0 without {missing} examples")
    check(not failure or may_fail, f"exit code 3 with {missing} examples missing: {failure}")
    found.counts["exits with 3"] += bool(failure)
    found.counts["says that examples are missing"] += warns
    found.counts["says so, and none is"] += warns and not missing
    return found
