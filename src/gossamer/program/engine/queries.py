"""Answers the method's requests that need no training, such as for an evaluation or a state.

A Trainer evaluates and saves the global weights, as a candidate for its best model (`MergedModel`).
A site's own weights have steps that no merge has averaged, and are noisier than the global ones.
Those serve only if each fragment was merged since the evaluation before. Otherwise the score would
stand still while training goes on, and early stopping would end the run.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import assert_never

from torch import Tensor, nn

from gossamer.cluster.checkpoints.user_state import StateSource
from gossamer.core.tensors.values import is_finite
from gossamer.decoupled.anchored_average import Anchored
from gossamer.errors import ConfigError
from gossamer.program.engine.evaluation import (
    evaluation_mode,
    leaving_no_trace,
    over_ranks,
    sums_of,
)
from gossamer.program.engine.handoff import Handoff
from gossamer.program.engine.setup import EngineSetup
from gossamer.program.engine.weight_sync import WeightSync
from gossamer.program.projections.bounds import Projections
from gossamer.program.projections.pruning import ZeroMasks
from gossamer.program.ranks.commands import (
    CallEvaluate,
    CallPredict,
    CallProbe,
    KeepFrozen,
    LoadUserState,
    Project,
    Query,
    ReadBounds,
    ReadModel,
    ReadMoments,
    RenewStatistics,
    SaveUserState,
)
from gossamer.program.ranks.site import Site, notify_of_site
from gossamer.program.state.batch_norm import NOT_RENEWED, RecentBatches
from gossamer.program.state.models import changed_names, tensors_to_save
from gossamer.program.state.parameters import UserParameters
from gossamer.program.state.wrappers import unwrapped
from gossamer.runtime.measure.pooled import Sums
from gossamer.training.model.saved_tensors import persistent_buffers
from gossamer.training.replica import Replica


class MergedModel:
    """A copy of the global weights, as updates may arrive between an evaluation and its save.

    Attributes:
        share: this rank's part in host memory; None while the site's own weights are used.
    """

    def __init__(self) -> None:
        self.share: Tensor | None = None
        self._versions: Sequence[int] = ()  # at the previous evaluation
        self._is_decided = False  # in this step, which may have several evaluations

    def hold(self, anchored: Anchored | None, values: UserParameters, site: Site) -> None:
        """Copy rank 0's global weights if they are new; all ranks must call this."""
        if self._is_decided:
            return
        self._is_decided = True
        is_new = False
        if anchored is not None:
            versions = anchored.record.versions
            earlier = self._versions or [0] * len(versions)
            is_new = all(now > then for now, then in zip(versions, earlier, strict=True))
            self._versions = versions
        if site.sum([is_new])[0]:
            whole = values.whole if anchored is None else anchored.anchor
            self.share = values.share_of(whole).to("cpu", copy=True)

    def release(self) -> None:
        """Free the copy, as training goes on."""
        self.share = None
        self._is_decided = False


@dataclass(frozen=True)
class Queries:
    """Answers each `Query` in the user's thread."""

    setup: EngineSetup
    handoff: Handoff
    replica: Replica
    weights: WeightSync
    projections: Projections
    zeros: ZeroMasks
    batches: RecentBatches
    merged: MergedModel = field(default_factory=MergedModel)

    def answer(self, query: Query, source: StateSource) -> object:
        """Return the answer for rank 0; all ranks must call this."""
        setup = self.setup
        values = setup.program.values
        copying = self.handoff.worker.copying
        match query:
            case CallPredict():
                return self._call_on_model(setup.predict)
            case CallProbe():
                return self._measure(setup.predict)
            case CallEvaluate():
                evaluate = None if setup.evaluate is None else self._evaluate
                return self.over_site(self._measure(evaluate))
            case ReadMoments():
                assert setup.program.optimizer is not None
                with copying():
                    return setup.program.optimizer.state_tensors()
            case ReadModel():
                with copying():
                    self.weights.give_current()
                    changed = changed_names(values.layout.names, self.weights.kept_names)
                    tensors = tensors_to_save(values.model, changed)
                    return values.state_dict(tensors | setup.ema.tensors())
            case ReadBounds():
                masks = self.zeros.collect(setup.program.site, self.projections.unrecorded_slots)
                return [*self.projections.names, *self._own_buffers()], masks
            case SaveUserState():
                return setup.user_state.take()
            case LoadUserState():
                replica = self.replica
                stream = replica.worker, replica.skipped_steps, replica.steps_completed
                setup.user_state.load(source, stream)
            case Project():
                with copying():
                    self.weights.give_current()
                    self.projections.project()
                    values.read_exactly(self.projections.slots)
                    values.take_buffers(self._own_buffers())
                    values.holds_own = False  # the first site's follow
            case RenewStatistics():
                return self._measure(self._renew_statistics)
            case KeepFrozen(names):
                with copying():
                    self.weights.take_kept(names)
            case _:
                assert_never(query)
        return None

    def _call_on_model[T](self, function: Callable[[nn.Module], T] | None) -> T:
        """Give the model the method's current weights, and call `function` on it in eval mode."""
        assert function is not None
        with self.handoff.worker.copying():
            self.weights.give_current()
        model = self.setup.program.values.runnable
        with evaluation_mode(model):
            return function(unwrapped(model, None))

    def _measure[T](self, function: Callable[[nn.Module], T] | None) -> T:
        """Call the user's `evaluate=` or `predict=` on the model, without affecting training."""
        if function is None:
            raise ConfigError("give `evaluate=` and `predict=` on all ranks of a site, or on none")
        with leaving_no_trace(self.setup.program.values.runnable):
            return self._call_on_model(function)

    def _evaluate(self, model: nn.Module) -> Sums:
        assert self.setup.evaluate is not None
        with self.using_shared_model(is_at_boundary=True), self.batches.renewed():
            return sums_of(self.setup.evaluate(model))

    def _own_buffers(self) -> list[str]:
        """Return the buffers that have changed, and that each site has for itself."""
        values = self.setup.program.values
        if values.masks:
            self.weights.take_kept()  # which finds those that have changed
        own = values.masks | values.own_buffers
        return [name for name in self.weights.kept_names if name in own]

    def _renew_statistics(self, _: nn.Module) -> bool:
        values = self.setup.program.values
        with self.batches.renewed() as statistics:
            renewed = set(statistics if all(map(is_finite, statistics)) else ())
            named = persistent_buffers(values.model).items()
            values.take_buffers([name for name, buffer in named if buffer in renewed])
        if self.batches.misses_layers or (not renewed and self.batches.is_needed):
            notify_of_site(self.setup.program.site, "stale_statistics", NOT_RENEWED)
        return bool(renewed)

    def hold_merged_model(self, *, is_replaced: bool) -> None:
        """Let `using_shared_model` give the global weights, if they suit; all ranks must call this.

        They lack the zeros of a pruned model, so that keeps its own weights.

        Args:
            is_replaced: the program has swapped other weights in, such as their average.
        """
        site = self.setup.program.site
        is_pruned = bool(self.zeros.pruned(self.projections.unrecorded_slots))
        if not site.sum([is_replaced or is_pruned])[0]:
            self.projections.stop_recording()
            worker = self.handoff.worker
            with worker.copying():
                self.merged.hold(worker.global_weights(), self.setup.program.values, site)

    @contextmanager
    def using_shared_model(self, *, is_at_boundary: bool) -> Iterator[None]:
        """Give the model the weights that the sites last agreed on, within this context.

        All ranks must enter it. The model keeps its own weights if `shared_model` returns None. If
        an update arrives during the copy, each value is either the syncers' old or their new one.
        """
        values = self.setup.program.values
        shared = self.handoff.worker.shared_model(is_at_boundary)
        self.projections.stop_recording()
        if self.handoff.status.outcome is not None:
            yield
            return
        with ExitStack() as stack:
            if self.merged.share is not None:
                with self.handoff.worker.copying():
                    stack.enter_context(values.replaced_by(self.merged.share))
            elif self.setup.program.site.sum([shared is not None])[0]:
                whole = values.whole if shared is None else shared  # only rank 0's is read
                with self.handoff.worker.copying():
                    stack.enter_context(values.replaced_by(values.share_of(whole)))
                pruned = self.zeros.pruned(self.projections.unrecorded_slots)
                self.zeros.apply(pruned.difference(self.projections.slots))
            stack.enter_context(self.projections.applied())
            yield

    def over_site(self, sums: Sums) -> Sums:
        """Sum evaluation results over the site's ranks; a batch that ranks share counts once."""

        def add(values: list[float]) -> list[float]:
            totals = self.setup.program.site.sum(values)
            return [total / self.setup.ranks_per_batch for total in totals]

        return over_ranks(sums, add)
