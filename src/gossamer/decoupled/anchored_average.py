"""The average of learners' states under Decoupled DiLoCo's default rule.

Each fragment is the newest anchor, which is the syncer's, plus a mean of the progress that no merge
has had. After the last merges there is none. Stale learners count neither there nor in the buffers.
"""

import json
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.mixing.merge import APART_STEPS, token_weight, weighted_average, weights_if_apart
from gossamer.errors import CheckpointError

ROUNDS_KEPT_MAX = 4
_ROUNDS_KEPT_MIN = 2  # so that a learner can miss one merge
_RUN_SHARE_KEPT = 0.4
RECORD, ANCHOR = "merge_record", "state.anchor"  # their names in files
_SAMPLES, _SAMPLE_VALUES = 64, 32

Vectors = tuple[Tensor, Tensor, Tensor]  # parameters, buffers, counters
Read = Callable[[slice], Tensor]


def kept_age_max(round_steps: int, num_rounds: float) -> float:
    """Return the age, in steps, up to which a learner's unmerged work is added to newer weights.

    Older work repeats the progress that the other learners have made since, so the sum overshoots.
    A short run makes more of its progress in each round, and has less time to recover.
    """
    return round_steps * min(ROUNDS_KEPT_MAX, max(_ROUNDS_KEPT_MIN, _RUN_SHARE_KEPT * num_rounds))


class MergeRecord(NamedTuple):
    """A learner's versions and unmerged work, by fragment; see `LearnerState`."""

    ranges: list[list[tuple[int, int]]]
    round_steps: int
    versions: list[int]
    steps: list[int]
    tokens: list[int]
    stale_steps: int

    def encoded(self) -> Tensor:
        """Return the record as bytes, to be stored beside the vectors."""
        return torch.frombuffer(bytearray(json.dumps(self).encode()), dtype=torch.uint8)

    @classmethod
    def decoded(cls, stored: Tensor) -> MergeRecord:
        """Return the record that was `encoded`. Raises `CheckpointError`."""
        try:
            return cls(*json.loads(bytes(stored.tolist())))
        except TypeError, ValueError:
            raise CheckpointError(f"the {RECORD} in a worker's file is damaged") from None


class Anchored(NamedTuple):
    """The part of a learner's state that the final model needs beside its replica."""

    record: MergeRecord
    anchor: Tensor

    def tensors(self) -> dict[str, Tensor]:
        """Return the merge record and the global weights, by checkpoint key."""
        return {RECORD: self.record.encoded(), ANCHOR: self.anchor}


def sample_slices(numel: int) -> list[slice]:
    """Return the parts of the parameters by which replicas are compared."""
    starts = range(0, numel, max(_SAMPLE_VALUES, numel // _SAMPLES))
    return [slice(start, min(numel, start + _SAMPLE_VALUES)) for start in starts]


class FinalWeights:
    """Each learner's part in the final model.

    Args:
        shares: the learners' data weights, if the run has any.
        sample: returns the `sample_slices` of a learner's parameters.
        num_rounds: the run's, for `kept_age_max`.

    Attributes:
        newest: by fragment, the learners with its newest anchor.
        progress: by fragment, the factor of each learner's parameters less its anchor.
        buffers: each learner's weight in the mean of the float buffers.
    """

    def __init__(
        self,
        records: Sequence[MergeRecord],
        shares: Sequence[float] | None,
        sample: Callable[[int], Tensor],
        num_rounds: float,
    ) -> None:
        self._records, self._shares, self._sample = records, shares, sample
        versions = torch.tensor([own.versions for own in records], device="cpu")
        lags = (versions.amax(0) - versions).T  # [fragments, learners]
        age_max = kept_age_max(records[0].round_steps, num_rounds)
        is_recent = lags <= age_max
        self.newest = [[m for m, lag in enumerate(row) if not lag] for row in lags.tolist()]
        self.progress = [self._of_progress(p, row) for p, row in enumerate(is_recent.tolist())]
        sizes = shares or [1.0] * len(records)
        # Without a syncer nothing is overwritten, and a pause shows only in the steps.
        most = max(max(own.steps) * bool(is_recent[:, m].all()) for m, own in enumerate(records))
        fewest = most // 4 if most > age_max else 0
        freshness = [
            (
                sizes[m] > 0,
                not own.stale_steps,
                bool(is_recent[:, m].all()),
                max(own.steps) >= fewest,
            )
            for m, own in enumerate(records)
        ]
        self.buffers = [sizes[m] * (own == max(freshness)) for m, own in enumerate(freshness)]

    def _of_progress(self, p: int, is_recent: Sequence[bool]) -> list[float]:
        records, shares = self._records, self._shares
        weights = [0.0] * len(records)
        for m, own in enumerate(records):
            if is_recent[m] and (weight := token_weight(own.tokens[p], own.steps[p])):
                weights[m] = weight if shares is None else shares[m] / own.steps[p]
        if not (working := [m for m, weight in enumerate(weights) if weight]):
            return weights
        steps, scale = max(records[m].steps[p] for m in working), 1.0
        has_missed_merge = not set(working) & set(self.newest[p])
        # In both cases the others' steps of that time are merged already.
        if steps <= records[0].round_steps or has_missed_merge:
            sizes = shares or [1.0] * len(records)
            recent = sum(size for m, size in enumerate(sizes) if is_recent[m])
            scale = sum(sizes[m] for m in working) / recent
        elif steps > APART_STEPS and shares is None:
            weights = weights_if_apart(weights, self._sample)
        return [scale * weight / sum(weights) for weight in weights]

    def lacks_work_of(self, learner: int) -> bool:
        """Return whether a learner has unmerged work that does not count."""
        tokens = self._records[learner].tokens
        return any(own and not row[learner] for own, row in zip(tokens, self.progress, strict=True))

    def parameters(self, own: Sequence[Read], anchors: Sequence[Read], part: range) -> Tensor:
        """Return a part of the final parameters, reading only what counts of each learner."""
        result = own[0](slice(0, 0)).new_empty(len(part))
        for p, ranges in enumerate(self._records[0].ranges):
            for start, stop in ranges:
                piece = slice(max(start, part.start), min(stop, part.stop))
                if piece.start < piece.stop:
                    values = result[piece.start - part.start : piece.stop - part.start]
                    values.copy_(anchors[self.newest[p][0]](piece))
                    for m, factor in enumerate(self.progress[p]):
                        if factor:
                            values.add_(own[m](piece) - anchors[m](piece), alpha=factor)
        return result


def final_model(
    vectors: Sequence[Vectors],
    learners: Sequence[Anchored | None],
    shares: Sequence[float] | None,
    num_rounds: float,
) -> Vectors | None:
    """Return the final model of replicas in memory; None unless all are `Anchored`."""
    known = [own for own in learners if own is not None]
    if len(known) < len(vectors):
        return None
    own, buffers, counters = zip(*vectors, strict=True)
    slices, records = sample_slices(len(own[0])), [learner.record for learner in known]
    weights = FinalWeights(
        records, shares, lambda m: torch.cat([own[m][s] for s in slices]), num_rounds
    )
    anchors = [learner.anchor.to(own[0].device).__getitem__ for learner in known]
    parameters = weights.parameters([v.__getitem__ for v in own], anchors, range(len(own[0])))
    return parameters, weighted_average(buffers, weights.buffers), torch.stack(counters).amax(0)
