"""Measurements of links and processes, from which a merge's size (`merging.sizes`) and pace follow.

A syncer measures rates between two processes, while payloads are under way. Syncers that share a
link thus each see their part of it, and need no agreement. But each also gains from the others'
pauses, so it counts on less. Otherwise payloads would grow until they queue, and arrive stale.

A syncer's first merges are partial on any link, as a dense one could hold an unmeasured link for
hundreds of steps.

A learner that is away has to fetch the updates of that time later. So its link still limits their
size and their pace, for as long as the update log reaches back. While it catches up, new updates
take only a quarter of that link.

A learner estimates the links' speed from its own counts of steps, which replays repeat.
"""

import logging
import math
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import asdict, dataclass, field, replace
from statistics import median, median_low
from typing import Any

from gossamer.comm.codec.partial.formats import DENSE, RANK_MAX, PartialFormat, format_for
from gossamer.comm.mixing.fragments import Fragment
from gossamer.core.throughput import MEASURED_BYTES_LEAST
from gossamer.decoupled.default.merge_policy import MergePolicy, Postpone
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.merging.interval import TARGET_STEPS, target_s
from gossamer.decoupled.merging.relearning import Overlap, Relearning
from gossamer.decoupled.merging.sizes import (
    FIRST_SIZE,
    SUSTAINED_SHARE,
    budget_for,
    format_within,
    size_of,
    time_of_a_rank,
)
from gossamer.decoupled.messages import Capacity, Pull, read_all
from gossamer.decoupled.updates.fragment_record import FragmentRecord
from gossamer.decoupled.vectors.partial_merge import tiles_in

_log = logging.getLogger(__name__)

_BYTES_LEAST = 1.5 * MEASURED_BYTES_LEAST  # or a link's recovery would go unnoticed
_TIMES_KEPT = 5
_FORGETTING = 0.98  # in each dense merge, so that processes which were slow are tried again
_AWAY_SHARE = 2 / 3  # of a link: as much as updates take when they alternate with answers
_CATCH_UP_SHARE = 1 / 4  # of a link, that new updates take while the missed ones travel
_LOGGED_MERGES = 20  # so many dense updates are as large as a snapshot
_PACED_INTERVALS_MAX = 4  # a link that needs longer for the smallest updates cannot follow them
_HAND_OFF_STEPS = 2  # from an answer to its update, even on the fastest link
_START_STEPS = 7  # until a fast link has brought the first updates


def may_be_partial(ctx: LetterContext, fragments: Sequence[Fragment]) -> bool:
    """Return whether a run has partial merges if its links are slow."""
    if not ctx.encoding.has_partial_merges:
        return False
    least = _BYTES_LEAST / ctx.rules.size_scale
    return any(format_for(tiles_in(part), least, RANK_MAX) for part in fragments)


@dataclass
class _Measured:
    """The checkpointed state of `MessageSizes`; keys are indices as strings.

    Args:
        capacities: each learner's newest `Capacity.header`.
        rank_s: the slowest process's `time_of_a_rank` for the whole model, in recent merges.
        swept: the share of each fragment's sweep that is done.
        formats: that of each fragment's newest pull, if it is partial.
        last_seen: the time of a dense merge on each learner's link, and the global step, when it
            last took part.
        can_shrink: smaller messages and `Postpone` have sufficed for the learners that lag.
    """

    has_merged: bool = False
    capacities: dict[str, list[int]] = field(default_factory=dict)
    rank_s: list[float] = field(default_factory=lambda: [0.0] * _TIMES_KEPT)
    swept: dict[str, float] = field(default_factory=dict)
    formats: dict[str, list[int]] = field(default_factory=dict)
    last_seen: dict[str, list[float]] = field(default_factory=dict)
    can_shrink: bool = True


class MessageSizes:
    """A syncer's measurements of links and processes, and its choice of each pull's format.

    Args:
        numel: the values in this syncer's fragments.
        saved: the result of `saved`; empty for a syncer that starts.
        model_numel: the values in all syncers' fragments.

    Attributes:
        dense_next: the fragments whose next pull must be dense.
        relearning: what the partial merges so far have shown of it.
    """

    def __init__(
        self, ctx: LetterContext, numel: int, saved: Mapping[str, Any], *, model_numel: int
    ) -> None:
        self._ctx = ctx
        self._model_numel = model_numel
        self._numel = numel
        self.dense_next = set[int]()
        self._measured = _Measured(**deepcopy(saved.get("sizes", {})))
        self.relearning = Relearning(**saved.get("relearning", {}))

    @property
    def can_shrink(self) -> bool:
        """True unless even the smallest messages leave a learner too little room to catch up."""
        return self._measured.can_shrink

    def set_share(self, numel: int) -> None:
        """Note that this syncer's fragments now have so many values."""
        self._numel = numel

    def saved(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {"sizes": asdict(self._measured), "relearning": asdict(self.relearning)}

    def _dense_s(self, learners: Sequence[int]) -> float:
        """Return the time of a dense merge on the slowest of these links; 0 if none is measured."""
        rates = [self._ctx.link_rate(learner) for learner in learners]
        rates += [bytes_per_s for bytes_per_s, _ in self._capacities(learners)]
        num_bytes = DENSE.num_bytes(self._numel) * self._ctx.rules.size_scale
        measured_s = max((num_bytes / rate for rate in rates if rate), default=0.0)
        shares_links = self._numel < self._model_numel
        return measured_s / SUSTAINED_SHARE if shares_links else measured_s

    def _lagging_dense_s(self, policy: MergePolicy, step: int) -> float:
        """Return `_dense_s` for the learners that are away or behind, and note the others'."""
        last_seen = self._measured.last_seen
        reporting = policy.reporting()
        catching_up = policy.catch_up.learners().union(self._ctx.fetching())
        for learner in reporting:
            if learner not in catching_up or not last_seen.get(str(learner), [0])[0]:
                last_seen[str(learner)] = [self._dense_s([learner]), step]
        times_s = [0.0]
        for name, (dense_s, seen_step) in last_seen.items():
            away_s = (step - seen_step) * policy.fastest_step_s()
            if int(name) in catching_up:
                times_s.append(dense_s / _CATCH_UP_SHARE)
            elif int(name) not in reporting and away_s < _LOGGED_MERGES * dense_s:
                times_s.append(dense_s / _AWAY_SHARE)
        return max(times_s)

    def _capacities(self, learners: Sequence[int]) -> list[list[int]]:
        known = self._measured.capacities
        for message in read_all(self._ctx, Capacity):
            known[str(message.sender)] = list(message.header())
        return [known[str(learner)] for learner in learners if str(learner) in known]

    def format_of(self, part: Fragment) -> PartialFormat | None:
        """Return the format of a fragment's newest pull; None for a dense one."""
        numbers = self._measured.formats.get(str(part.index))
        return PartialFormat(*numbers) if numbers else None

    def sized(self, pull: Pull, part: Fragment, policy: MergePolicy) -> Pull:
        """Return a new pull with its format, and the links' time; postpone the next if need be."""
        measured = self._measured
        key = str(part.index)
        dense_s = self._dense_s(policy.reporting())
        lagging_s = self._lagging_dense_s(policy, pull.step)
        form = None
        if not (policy.needs_dense(part.index) or part.index in self.dense_next):
            form = self._fitting(part, policy, max(dense_s, lagging_s))
        self.dense_next.discard(part.index)
        measured.can_shrink = True
        if lagging_s:  # no answer comes over that link, which would set the pace
            usual_s = target_s(policy.wanted_interval(), policy.fastest_step_s())
            needed_s = size_of(tiles_in(part), form) * lagging_s
            longest_s = _PACED_INTERVALS_MAX * usual_s
            measured.can_shrink = needed_s <= longest_s
            policy.handle(Postpone(part.index, min(needed_s, longest_s)))
        if form is not None:
            index = round(measured.swept.get(key, 0) * form.num_slices) % form.num_slices
            form = form._replace(slice_index=index)
            measured.swept[key] = (index + 1) / form.num_slices
            # After a slow dense merge, learners would else hold back their answers for long.
            pull = replace(pull, delay_max=min(pull.delay_max, TARGET_STEPS // 4))
        measured.formats[key] = list(form or ())
        text = "pull of fragment %d, step %d: %s, as a dense merge takes %.1f s"
        _log.debug(text, part.index, pull.step, form or "dense", dense_s)
        return replace(
            pull,
            speedup_percent=pull.speedup_percent or 0,  # only a header's last numbers may be absent
            dense_ms=round(1000 * dense_s),
            partial=tuple(form or ()),
        )

    def _fitting(self, part: Fragment, policy: MergePolicy, dense_s: float) -> PartialFormat | None:
        budget = budget_for(
            wanted_steps=policy.wanted_interval(),
            step_s=policy.fastest_step_s(),
            dense_s=dense_s,
            rank_s=median_low(self._measured.rank_s),
        )
        if not self._measured.has_merged:
            budget = budget._replace(size=FIRST_SIZE)
        if self.relearning.is_lasting:
            budget = budget._replace(rank=1)
        least = _BYTES_LEAST / self._ctx.rules.size_scale
        return format_within(budget, tiles_in(part), bytes_least=least)

    def note_overlaps(self, part: Fragment, overlaps: Sequence[Overlap]) -> None:
        """Note how far the answers of a partial merge have repeated the syncer's error."""
        self.relearning = self.relearning.after_merge(overlaps, part.numel / self._numel)

    def note_merge(self, part: Fragment, learners: Sequence[int], seconds: float) -> None:
        """Note a merge of these learners' answers, whose arithmetic has taken `seconds` here."""
        measured = self._measured
        measured.has_merged = True
        form = self.format_of(part)
        if form is None:
            measured.rank_s = [_FORGETTING * each for each in measured.rank_s]
            return
        own_s = time_of_a_rank(seconds * self._numel / part.numel, form.rank)
        others_s = [rank_ns / 1e9 for _, rank_ns in self._capacities(learners)]
        measured.rank_s = [*measured.rank_s[1:], max([own_s, *others_s])]


def observed_interval(state: LearnerState) -> float:
    """Return the steps between two dense merges of a value, as they occur.

    Sites drift apart most in a run's first steps. So until an interval is complete, it is
    extrapolated from the fragments that have had their first merge.
    With partial merges it is the length of a sweep.
    """
    return _between_merges(state) * (state.form.num_slices if state.form else 1)


def _between_merges(state: LearnerState) -> float:
    if state.merge_gaps:
        return median(state.merge_gaps.values())
    steps = int(state.steps.max())
    num_merged = int(state.versions.count_nonzero())
    steps_per_fragment = (steps - _START_STEPS) / (num_merged + 1)
    return max(steps, steps_per_fragment * len(state.versions))


def transfer_steps(state: LearnerState, records: Sequence[FragmentRecord]) -> float:
    """Return an upper estimate of the steps for which a usual merge of the model fills a link.

    That is at most the merge interval, and at most the sum of all fragments' round trips.
    """
    trips = [record.carried_steps for record in records if record.carried_steps is not None]
    if not trips:
        return 0.0
    one_by_one = len(records) * max(0.0, median(trips) - _HAND_OFF_STEPS)
    return min(one_by_one, median(state.merge_gaps.values() or [math.inf]))
