"""The default method's rules and constants, as one frozen record for each release.

A run keeps the record of the release with which it began. Code reads a field, and never compares
releases. A new rule is a field whose default is today's value, and a line with its former value in
the record of the last release. A constant that only tunes one formula stands beside that formula,
until a release changes it.

A new rule needs a reason of correctness, or a win with three seeds on two tasks.
`benchmarks/same_model/ablations.py` measures that, by replacing today's record.

The rules that a replay takes from its tape, and not from the run's settings, are in `tapes`.
"""

import math
from dataclasses import dataclass, replace

from gossamer.migrations.releases import NEWEST, Release


@dataclass(frozen=True, kw_only=True)
class Tuning:
    """The rules and constants of one release; by default today's."""

    # A site's steps (`gossamer.training.step_factor`).
    divides_batch: bool = True  # where `train.global_batch` is unset
    estimates_whole_batch: bool = True  # for clipping, token counts and SGD's rate
    holds_peak_rate: bool = True  # with frequent merges, a rate without headroom decays later
    caps_adapters: bool = True  # their safe rate

    # The interval (`gossamer.merging.interval`).
    interval_least: int = 3  # a step for the pull, one for the update, one on the merged values
    interval_max: float = 24  # by a run's length; that of Decoupled DiLoCo's published runs
    merges_per_run: int = 1000  # more would cost traffic, and hardly improve the model
    cost_share: float = 0.05  # of the loop's time, that merges may take
    target_steps: int = 12  # longer intervals harm so much that smaller messages, or CPU time, pay
    shortens_costly_intervals: bool = True
    has_frequent_long_runs: bool = True  # else runs of 1,000 rounds merge once in each

    # The size of messages (`gossamer.merging.sizes`, `gossamer.merging.partial`).
    has_partial_merges: bool = True
    target_s_least: float = 2.0  # shorter intervals depend on latency more than on size
    first_size: float = 1 / 16  # of a dense merge, until the links are measured
    rank_max: int = 32
    sustained_share: float = 2 / 3  # of a rate that is measured on a link which syncers share
    keeps_budget: bool = True  # else a dense payload may exceed it by half
    refines_factors: bool = True  # several terms for a direction, of a change with bf16's digits
    has_masks: bool = True  # factors leave out the weights that no site has changed

    # The outer step (`gossamer.merging.outer_step`, `gossamer.merging.relearning`).
    has_interval_rule: bool = True  # else frequent merges have `FormerRule`
    trend: float = 0.0  # of that rule
    has_momentum: bool = True  # with a divided batch
    has_undivided_momentum: bool = False
    rare_steps: int = 24  # from which a merge has the whole momentum: a long run's interval
    noisy_rare_steps: int = 12  # likewise with a small part of a batch, whose steps drift sooner
    lowers_rate: bool = True  # a merge with momentum has a lower inner or outer rate
    limits_gain: bool = True  # by the inner learning rate
    extrapolates: bool = False
    detects_relearning: bool = True

    # Last and overdue merges (`gossamer.merging.last_merge`).
    has_precise_merges: bool = True
    limits_last_wait: bool = True
    measures_last_wait: bool = True  # by the links' rates, where they are known
    unshortens: bool = True
    scales_last_merge: bool = True
    favours_one_replica: bool = True  # of those that have moved apart

    # The protocol (`gossamer.comm.syncers`).
    splits_tensors: bool = True  # so that all fragments have one size
    bounds_pulls_by_bytes: bool = True  # else by their values
    models_merge_time: bool = True  # in simulations, and by the codec's kernels
    pulls_buffers: bool = True  # large ones; else learners send them unasked
    models_disk_time: bool = True  # in simulations, of checkpoints and the final model
    moves_fragments: bool = True  # among syncers at the sites
    logs_updates: bool = True  # in simulations; a joiner then gets no large EMA
    paces_log: bool = True  # in simulations: the log gets a share of the disk's time
    eases_catch_up: bool = True  # in simulations; see `Rules`


# Each record is the next release's, with the values that this one had.
_0_11_0 = Tuning()
_0_10_0 = replace(
    _0_11_0,
    has_undivided_momentum=True,
    extrapolates=True,
    measures_last_wait=False,
    models_disk_time=False,
    pulls_buffers=False,
    paces_log=False,
    eases_catch_up=False,
)
_0_9_0 = replace(
    _0_10_0,
    interval_max=math.inf,
    shortens_costly_intervals=False,
    has_frequent_long_runs=False,
    sustained_share=1.0,
    keeps_budget=False,
    refines_factors=False,
    has_masks=False,
    rare_steps=30,
    noisy_rare_steps=30,
    extrapolates=False,
    detects_relearning=False,
    moves_fragments=False,
    logs_updates=False,
)
_0_8_0 = replace(
    _0_9_0,
    estimates_whole_batch=False,
    has_partial_merges=False,
    has_interval_rule=False,
    limits_last_wait=False,
)
_0_7_0 = replace(_0_8_0, divides_batch=False, trend=1.0, models_merge_time=False)
_0_6_0 = replace(
    _0_7_0,
    holds_peak_rate=False,
    caps_adapters=False,
    limits_gain=False,
    splits_tensors=False,
    bounds_pulls_by_bytes=False,
)

TUNINGS: dict[Release, Tuning] = {
    "0.5.0": _0_6_0,
    "0.6.0": _0_6_0,
    "0.7.0": _0_7_0,
    "0.8.0": _0_8_0,
    "0.9.0": _0_9_0,
    "0.10.0": _0_10_0,
    "0.11.0": _0_11_0,
}


def tuning_of(release: Release = NEWEST) -> Tuning:
    """Return the record of the runs that began with a release."""
    return TUNINGS[release]
