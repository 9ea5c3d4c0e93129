"""The rules that differ between releases or runtimes, and that a replay takes from its tape."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Rules:
    """The rules for a method's messages and bits, beside its settings; by default as simulated.

    A new field needs its value in earlier releases, in `gossamer.migrations.tapes`.

    Args:
        estimates_tokens: a learner that receives no count of the run's tokens estimates it.
        answers_between_steps: the paper's learner answers a pull only after its step. An answer
            during the step needs a copy of the parameters after each step, which is too slow for a
            large model, and for a user's model whose values have to be fetched.
        works_beside_steps: such a learner checks, encodes and decodes fragments during its steps.
        takes_means_early: an all-reduce adopts its first segments while it sends later ones, which
            saves memory and changes no result. If false, only with long, encoded vectors.
        norms_by_blocks: long gradients are clipped by `norm_of`.
        compares_buffers: large buffers are sent only if they differ between workers.
        bounds_predictions: the JS distance of large predictions is sampled, and may be unknown.
        overlaps_slow_links: GASLoC exchanges over a slow link during training.
        pairs_in_one_phase: two workers average in one phase, where that gives the same bits.
        long_plain_segments: an average without a codec has fewer, longer segments.
        encodes_differences: a codec gets differences of parameters, and a joiner exact ones.
        keeps_survivors_together: a peer that crashes or is late in `average_survivors` leaves the
            others with the same survivors and chunks.
        merges_by_blocks: a syncer merges long fragments by `merge_by_blocks`.
        syncers_catch_up: each request for a lost fragment has a step of its own; and where
            learners wait for merges, they repeat their reports and a new syncer skips no merge.
        restores_any_merge: a syncer that lacks even one merge of a fragment restores it.
        keeps_missed_steps: without `due_steps`, a learner keeps the steps that a merge has missed.
        trains_in_turns: without `due_steps`, the learner is a `DefaultLearner`.
        ends_with_merge: its syncer knows the kinds of `MergeKind`.
        drops_stale_steps: a learner drops steps on old weights even if its last answer was merged,
            and sooner in a short run.
        averages_after_pause: a merge is overdue if its pull was open during a syncer's long pause.
        awaits_earlier_merges: where learners wait for merges, one that has copied another's state
            also waits for those of the steps before the copy.
        trains_on_cpu: merges compete with the steps for cores, and so are rarer.
        paces_pulls: open pulls are bounded by encoded bytes and by the links' speed, and an
            answer to an earlier pull does not end a wait.
        awaits_busy_links: a merge waits longer for a learner whose link has a long queue.
        estimates_whole_batch: see `StepPlan`; not every method's settings name their release.
        logs_updates: a process gets only the updates that it has missed, while merges go on.
        eases_catch_up: a syncer with older weights also gets the newer from the worker on its
            machine; on full links it holds merges back for a joiner, and overdue ones get no more
            bits; a joiner keeps its fragments up to date while it fetches the others; and a longer
            interval does not look like a missed merge.
        ranks: the processes of this site, which share the work of a merge.
        size_scale: the size of the model that a simulation is timed as, over the trained one's.
        plain_bf16: that model's weights have no fp32 copy on the GPU, so merges copy more.
    """

    estimates_tokens: bool = True
    answers_between_steps: bool = False
    works_beside_steps: bool = False
    takes_means_early: bool = False
    norms_by_blocks: bool = True
    compares_buffers: bool = True
    bounds_predictions: bool = True
    overlaps_slow_links: bool = True
    pairs_in_one_phase: bool = True
    long_plain_segments: bool = True
    encodes_differences: bool = True
    keeps_survivors_together: bool = True
    merges_by_blocks: bool = True
    syncers_catch_up: bool = True
    restores_any_merge: bool = True
    keeps_missed_steps: bool = True
    trains_in_turns: bool = True
    ends_with_merge: bool = True
    drops_stale_steps: bool = True
    averages_after_pause: bool = True
    awaits_earlier_merges: bool = False
    trains_on_cpu: bool = False
    paces_pulls: bool = True
    awaits_busy_links: bool = True
    estimates_whole_batch: bool = True
    logs_updates: bool = True
    eases_catch_up: bool = True
    ranks: int = 1
    size_scale: float = 1.0
    plain_bf16: bool = False
