"""Detects two ways in which writing merged weights to a running model goes wrong.

An optimizer with its own master weights may undo the write in its next step, and a write may keep
moving parameters that the user has frozen. `AverageChecks` is for methods that write to the flat
vector while the loop waits. In turns, waiting for the device would stall training, so `WriteChecks`
samples the weights asynchronously, and compares them at the end of the round. It leaves frozen
parameters to the method, which brings them to rest.

An optimizer with master weights computes in a copy of higher precision. Its first step after an
average writes that copy to the model, so that the average is lost and the worker trains alone. Both
classes find that by an `OverwriteCheck`.
"""

from collections.abc import Callable, Collection, Iterable
from heapq import nlargest

import torch
from torch import Tensor

from gossamer.program.ranks.site import (
    Section,
    Site,
    elements_of,
    local_part,
    notify_of_site,
    within_share,
)
from gossamer.program.state.kept_state import FrozenCheck
from gossamer.program.state.observer import WeightObserver
from gossamer.program.state.parameters import SAMPLED, ParameterPart, UserParameters, sampled

FAR = 4.0  # the factor by which one distance must exceed another to count as much larger
EVIDENCE = 8  # sampled values that must revert, over consecutive averages; fewer may be chance
ROUNDING = 1e-6  # fraction of the weights' norm by which fp32 rounding in an outer step moves them
_TENSORS = 4  # tensors in a sample
_SAMPLES = 4  # samples in a trial: before and after a write, and after each of the next two steps
_TRIALS = 2  # trials in a round


class OverwriteCheck:
    """Detects an optimizer step that reverts the weights to their values before an averaging.

    The average was overwritten if the first step after it ends near the weights before it and far
    from those after it, compared with the length of the second step. So rounds need two steps. If
    the average has changed the weights by less than that length, the next round is checked instead.
    The check ends with the first average that was not overwritten, even if that average covers only
    a part of the model.

    A constraint, such as pruning or clamping, also undoes the average, but only in the weights that
    it fixes. So zeros are no evidence, and weights that move in both steps must revert too.

    All tensor arguments are 1-D samples of the same weights.
    """

    def __init__(self) -> None:
        self._before: Tensor | None = None
        self._agreed: Tensor | None = None
        self._first: Tensor | None = None  # after the first step that has changed them
        self.is_over = False  # an average has survived the optimizer's steps
        self._num_returned = 0

    @property
    def awaits_steps(self) -> bool:
        """Return whether `stepped` must be given a sample of the weights after the next step."""
        return self._agreed is not None

    @property
    def awaits_average(self) -> bool:
        """Return whether the check needs a sample of the averaged weights (`agreed`) next."""
        return self._before is not None and self._agreed is None

    def before(self, weights: Tensor) -> None:
        """Record a sample of the weights just before they are averaged with other workers'."""
        self._before = weights
        self._agreed = None
        self._first = None

    def agreed(self, weights: Tensor) -> None:
        """Record a sample of the weights just after they were averaged with other workers'."""
        if self._before is not None:
            self._agreed = weights

    def stepped(self, weights: Tensor) -> bool:
        """Record the weights after a step; return whether the step has overwritten the average."""
        assert self._before is not None and self._agreed is not None
        if self._first is None:
            if not torch.equal(weights, self._agreed):
                self._first = weights
            return False
        samples = torch.stack([self._before, self._agreed, self._first, weights])
        before, agreed, first, weights = samples * samples[2:].any(dim=0)
        self._before = self._agreed = self._first = None
        from_old = _distance(first, before)
        from_new = _distance(first, agreed)
        one_step = FAR * _distance(weights, first)
        change = _distance(before, agreed)
        rounding = ROUNDING * float(torch.linalg.vector_norm(weights))
        is_moving = (before != first) & (first != weights)
        before, agreed, first, _ = samples * is_moving
        have_moving_returned = FAR / 2 * _distance(first, before) < _distance(first, agreed)
        if max(FAR * from_old, one_step, rounding) < from_new and have_moving_returned:
            self._num_returned += weights.numel()
            return self._num_returned >= EVIDENCE
        self._num_returned = 0
        self.is_over = 0 < one_step < change and from_new < from_old
        return False


def _distance(a: Tensor, b: Tensor) -> float:
    return float(torch.linalg.vector_norm(a - b))


def _largest(parts: Iterable[ParameterPart]) -> list[ParameterPart]:
    return nlargest(_TENSORS, parts, key=lambda part: part.numel)


def _warn_of_moves(values: UserParameters, site: Site, frozen: int) -> None:
    notify_of_site(
        site,
        "frozen_parameter_moves",
        f"parameter {values.layout.names[frozen]!r} is frozen, and the method still moves it, "
        f"through other workers' updates, outer momentum or compression. Freeze it on all "
        f"workers at the same step, with diloco or local_sgd, or before `gm.join`",
    )


class AverageChecks(WeightObserver):
    """Samples a rank's weights around writes to the flat vector, and judges them at once.

    Attributes:
        is_overwritten: a step of the current turn has undone a write.
    """

    def __init__(self, values: UserParameters, site: Site) -> None:
        self._values = values
        self._site = site
        self._device = values.device  # of all samples, also after the state has moved
        self._overwrites = OverwriteCheck()
        self._moves = FrozenCheck()
        self._watched: set[int] | None = None  # slots that the overwrite check samples; None: all
        self.is_overwritten = False

    def after_step(self, run_step: int, steps_left: float) -> None:
        if self._overwrites.awaits_steps and self._overwrites.stepped(self._sample()):
            self.is_overwritten = True

    def before_merge(self) -> None:
        self._moves.trained(self._values.sample(self._values.frozen(), self._device))

    def after_merge(self, slots: Collection[int], *, trains_next: bool) -> None:
        self.is_overwritten = False
        frozen = self._values.frozen()
        if frozen and self._moves.exchanged(self._values.sample(frozen, self._device)):
            _warn_of_moves(self._values, self._site, frozen[0])
        if self._overwrites.awaits_average:
            self._overwrites.agreed(self._sample())

    def before_write(self, slots: set[int], *, after_each_step: bool) -> None:
        """Sample these parameters, to detect later if the optimizer overwrites their average.

        Does nothing if that check has already passed, or is under way for other parameters.
        """
        check = self._overwrites
        is_of_others = self._watched is not None and self._watched.isdisjoint(slots)
        is_busy_with_others = check.awaits_steps and is_of_others
        if check.is_over or is_busy_with_others:
            return
        if after_each_step and not check.awaits_steps:
            return  # the next turn would begin it again before its second step
        # A few values may return to their old ones by chance.
        num_values = sum(self._values.layout.slots[index].numel for index in slots)
        is_enough = num_values >= SAMPLED * self._site.size
        self._watched = slots if is_enough else None
        check.before(self._sample())

    def _sample(self) -> Tensor:
        return self._values.sample(self._watched, self._device)


class WriteChecks(WeightObserver):
    """Samples a rank's weights around merged updates, to find undone writes.

    A *trial* samples them before and after a write, and after the next two steps. `OverwriteCheck`
    judges the trials.

    Args:
        to_host: starts a copy to the CPU, which must be complete by the time of `judge`.
    """

    def __init__(
        self, values: UserParameters, site: Site, to_host: Callable[[Tensor], Tensor]
    ) -> None:
        self._values = values
        self._site = site
        self._to_host = to_host
        self._enough = SAMPLED * site.size  # fewer values may return to their old ones by chance
        self._largest = _largest(values.parts_in([slice(0, values.layout.numel)]))
        self._overwrites = OverwriteCheck()
        self._trial: list[Tensor] = []  # the samples of an open trial
        self._trials: list[list[Tensor]] = []
        self._watched: dict[ParameterPart, Tensor] = {}

    def before_write(self, parts: Collection[ParameterPart]) -> None:
        """Sample the weights before `parts` are written, to see later if a step undoes the write.

        No new trial begins while one on other parts is open, or when the round has had enough.
        """
        is_of_others = self._trial and self._watched.keys().isdisjoint(parts)
        is_over = self._overwrites.is_over or len(self._trials) >= _TRIALS
        if is_over or is_of_others:
            return
        chosen = _largest(parts)
        tensors = self._values.tensors()
        if sum(part.numel for part in chosen) < self._enough:
            chosen += self._largest
        self._watched = {part: tensors[part.slot] for part in chosen}
        self._trial = [self._sample(map(self._weights_of, self._watched))]

    def after_merge(self, slots: Collection[int], *, trains_next: bool) -> None:
        if len(self._trial) == 1:
            self._extend_trial()

    def after_step(self, run_step: int, steps_left: float) -> None:
        if self._trial:
            self._extend_trial()

    def cancel_trial(self) -> None:
        """Drop the open trial, as something other than a step may change the weights next."""
        self._trial = []

    def _extend_trial(self) -> None:
        self._trial.append(self._sample(map(self._weights_of, self._watched)))
        if len(self._trial) == _SAMPLES:
            self._trials.append(self._trial)
            self._trial = []

    def judge(self) -> bool:
        """Return whether samples since the last call show an optimizer step undoing a merge."""
        trials, self._trials = self._trials, []
        for before, agreed, *stepped in trials:
            self._overwrites.before(before)
            self._overwrites.agreed(agreed)
            if any(map(self._overwrites.stepped, stepped)):
                return True
        return False

    def _weights_of(self, part: ParameterPart) -> Tensor:
        """Return only the elements of a parameter that lie in `part`, on this rank.

        The rest of a split tensor is not written, and would hide the write in a sample.
        """
        tensor = self._watched[part]
        extent = part.extent
        if not isinstance(extent, Section):
            return tensor
        local = local_part(tensor).reshape(-1)
        is_sharded = local.numel() < tensor.numel()
        elements = within_share(self._site, extent) if is_sharded else elements_of(extent)
        return local[elements]

    def _sample(self, tensors: Iterable[Tensor]) -> Tensor:
        samples = [sampled(tensor) for tensor in tensors]
        values = torch.cat([sample.to(samples[0].device) for sample in samples])
        return self._to_host(values.to(self._values.flat.dtype))
