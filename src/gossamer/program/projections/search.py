"""Finds and repeats the clamp, renormalisation or pruning of a loop that gives no `project=`.

Such a loop enforces its bounds between `optimizer.step()` and `run.step`. So that part of it is
recorded now and then (`trace`), and rerun on the merged weights. So is the end of an optimizer's
own `step`, and what either does to master weights.

A recorded change counts as a *projection* only while it leaves the site's own weights as they are,
but for rounding (`is_at_rest`). That tells it from an update by hand, and from a small decay, which
moves the weights no further than rounding does, but moves them on with each repeat. It also rules
out masks or bounds that are out of date. A loop is refused if a change that may enforce a bound
cannot be repeated, as the final model would leave that bound.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from threading import get_ident
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from gossamer.errors import ConfigError
from gossamer.printing import tensors_named
from gossamer.program.projections.bounds import Projections
from gossamer.program.projections.trace import (
    Projection,
    Recorder,
    StepRecorder,
    has_own_step,
    shard_of,
)
from gossamer.program.ranks.site import Site, local_part, notify_of_site
from gossamer.program.state.parameters import UserParameters
from gossamer.training.devices import uncompiled
from gossamer.training.step_hooks import AFTER_STEP, BEFORE_STEP, Remove, with_wrapped_closure

_ROUNDING = 1e-5  # of a tensor's norm, by which a second projection may move it in fp32
_REPEATS = 4
_STEADY = 3  # times the first move; a decay's moves add up to 4, and random errors to 2
_COPYING = {"copy", "to_copy", "clone"}
# Older releases of PyTorch recompile a function in each call under a mode, and then give it up.
_COMPILES_UNDER_MODES = hasattr(TorchDispatchMode, "ignore_compile_internals")
_FIRST_STEPS = 2  # which are all recorded
_SEARCH_EVERY_STEPS = 31  # a prime, so that a loop with several kinds of steps shows each
_LAST_STEPS = 16  # in which the step before each merge is recorded


@torch.no_grad()
def is_at_rest(projection: Projection, weights: Mapping[int, Tensor]) -> bool:
    """Return whether a recording leaves this rank's weights as they are, but for rounding."""
    try:
        results = projection(weights)
        first = _distances(results, weights)
        # All ranks must rerun a collective equally often.
        if not any(first.values()) and not projection.has_collectives:
            return True
        for _ in range(_REPEATS - 1):
            results = projection({**weights, **results})
    except RuntimeError, IndexError:
        return False
    # The error of a sum may have the same sign in each repeat, as with `w / (norm + eps)`.
    may_creep = not all(map(_is_elementwise, projection.names))
    for slot, total in _distances(results, weights).items():
        shard = shard_of(weights[slot])
        precision = max(_ROUNDING, 2 * torch.finfo(shard.dtype).eps)  # a norm, and each value
        rounding = precision * _norm(shard)
        is_steady = total > _STEADY * first[slot]
        is_creep = may_creep and total <= rounding
        if first[slot] > rounding or (is_steady and not is_creep):
            return False
    return True


def _distances(results: Mapping[int, Tensor], weights: Mapping[int, Tensor]) -> dict[int, float]:
    return {slot: _norm(values - shard_of(weights[slot])) for slot, values in results.items()}


def _norm(values: Tensor) -> float:
    wide = torch.promote_types(values.dtype, torch.float32)
    return float(torch.linalg.vector_norm(values, dtype=wide))


def _is_elementwise(name: str) -> bool:
    if name in _COPYING:
        return True
    packet = getattr(torch.ops.aten, name, None)
    overloads = [] if packet is None else packet.overloads()
    return any(torch.Tag.pointwise in getattr(packet, overload).tags for overload in overloads)


class ProjectionSearch(Projections):
    """The projections that a site's loop is seen to make.

    Args:
        ends_turn: returns whether the weights may be merged after the step under way.
    """

    def __init__(self, values: UserParameters, site: Site, ends_turn: Callable[[], bool]) -> None:
        super().__init__(values)
        self._site = site
        self._ends_turn = ends_turn
        self._weights: Mapping[int, Tensor] = {}
        self._masters: Mapping[int, Tensor] = {}
        self._hooks: list[Remove] = []
        self._thread = get_ident()
        self._stepping: list[object] = []  # the optimizers in their steps, as one may wrap another
        self._recorders: list[Recorder] = []  # of the weights, and perhaps of their masters
        self._uncompiled = ExitStack()  # during a recording; see `_COMPILES_UNDER_MODES`
        self._step_has_bounds = False  # an optimizer's own step has made a projection
        self._step = 1  # the one under way, of this process's steps
        self._searches = True  # this step is recorded in any case
        self._is_near_end = False
        self._needs_check = False
        self._has_held = False  # some projection has passed a check
        self._recorded: list[Projection] = []
        self._recorded_at: dict[int, int] = {}  # the step, by slot
        self._hidden: set[int] = set()  # slots with a change that cannot be repeated
        self._may_bound: dict[int, int] = {}  # by slot, the last step with such a change
        self._ever_hidden: set[int] = set()  # at any rank
        self._warned_of: set[int] = set()
        self._merged: set[int] = set()

    def begin(self) -> None:
        """Hook into all optimizers' steps."""
        self._thread = get_ident()
        self._weights = self._values.tensors()
        self._hooks.append(BEFORE_STEP.add(self._before_step))
        self._hooks.append(AFTER_STEP.add(self._after_step))

    def at_end(self) -> None:
        for remove in self._hooks:
            remove()
        self.stop_recording()

    def close(self) -> None:
        """Remove the hooks, and release the master weights."""
        self.at_end()
        self._recorded = []
        self._masters = {}

    @property
    def _known(self) -> list[Projection]:
        return [projection for projection in self._recorded if projection.is_checked]

    @property
    def slots(self) -> set[int]:
        return _slots_of(self._known)

    @property
    def unrecorded_slots(self) -> set[int]:
        return self._ever_hidden

    # ------------------------------------------------------------------------------------ recording

    def _is_in_loop(self) -> bool:
        return not torch.compiler.is_compiling() and get_ident() == self._thread

    def _before_step(self, optimizer: Any, args: Any, named: Any) -> tuple[Any, Any] | None:
        if not self._is_in_loop():
            return None
        self.stop_recording()
        self._stepping.append(optimizer)
        self._precede_hooks(optimizer)
        if not self._is_step_due():
            return None
        wrapped = with_wrapped_closure(args, named, self._call_unrecorded)
        if wrapped is None:
            self._record(StepRecorder)
        return wrapped

    def _precede_hooks(self, optimizer: Any) -> None:
        """Have `_before_hooks` called before an optimizer's own hooks, as one of them may clamp."""
        hooks = optimizer._optimizer_step_post_hooks
        if hooks and self._before_hooks not in hooks.values():
            handle = optimizer.register_step_post_hook(self._before_hooks)
            self._hooks.append(handle.remove)
            hooks.move_to_end(handle.id, last=False)

    def _call_unrecorded(self, closure: Callable[..., Any], *args: Any, **named: Any) -> Any:
        """Call an optimizer's closure, which runs the model, and record the rest of the step."""
        self.stop_recording()
        loss = closure(*args, **named)
        self.stop_recording()
        self._record(StepRecorder)
        return loss

    def _before_hooks(self, *_: object) -> None:
        if self._is_in_loop() and len(self._stepping) == 1:
            self._record_if_due()

    def _after_step(self, *_: object) -> None:
        if not self._is_in_loop():
            return
        del self._stepping[-1:]
        if not self._stepping:
            self._record_if_due()
        elif self._is_step_due():
            self.stop_recording()
            self._record(StepRecorder)

    def _is_step_due(self) -> bool:
        """Return whether to record the innermost step under way, which slows it down much."""
        is_due = self._step <= _FIRST_STEPS or (self._step_has_bounds and self._searches)
        return is_due and has_own_step(self._stepping[-1])

    def _is_recording_step(self) -> bool:
        return bool(self._recorders) and isinstance(self._recorders[0], StepRecorder)

    def _record_if_due(self) -> None:
        """Begin to record what follows an optimizer's step, if this step of the loop is due."""
        if self._is_recording_step():
            self.stop_recording()
        expects_changes = self._has_held or self._is_near_end or self._recorded or self._hidden
        is_due = self._searches or (expects_changes and self._ends_turn())
        if is_due and not self._recorders:
            self._record(Recorder)

    def _record(self, kind: type[Recorder]) -> None:
        self._recorders = [kind(self._weights)]
        if self._masters:
            self._recorders.append(kind(self._masters))
        for recorder in self._recorders:
            recorder.start()
        if not _COMPILES_UNDER_MODES:
            _outside_compiler(self._suspend_compiler)

    def _suspend_compiler(self) -> None:
        self._uncompiled.enter_context(uncompiled())

    def stop_recording(self) -> None:
        """End a recording that is under way, and keep the changes that it has seen."""
        if not self._recorders:
            return
        is_of_step = self._is_recording_step()
        traces = [recorder.stop() for recorder in self._recorders]
        self._recorders = []
        if not _COMPILES_UNDER_MODES:
            _outside_compiler(self._uncompiled.close)
        found = []
        for trace in traces:
            self._hidden.update(trace.hidden)
            self._may_bound |= dict.fromkeys(trace.may_bound, self._step)
            for projection in trace.projections:
                projection.is_of_masters = trace is not traces[0]
            found += [projection for projection in trace.projections if not projection.is_random]
        if is_of_step and found:
            self._step_has_bounds = True
        slots = _slots_of(found)
        self._recorded = [old for old in self._recorded if slots.isdisjoint(old.results)]
        self._recorded_at |= dict.fromkeys(slots, self._step)
        self._recorded += found

    def after_step(self, run_step: int, steps_left: float) -> None:
        """End a step's recording, if it has one, and plan the next."""
        self.stop_recording()
        self._thread = get_ident()
        self._stepping = []  # also after a step that has raised an error
        if self._searches or self._has_held or self._is_near_end:  # the same on all ranks
            self._needs_check = True
        self._is_near_end = steps_left < _LAST_STEPS
        self._step += 1
        self._searches = self._step <= _FIRST_STEPS or self._step % _SEARCH_EVERY_STEPS == 0
        if self._searches:
            self._masters = self._master_weights()

    def _master_weights(self) -> dict[int, Tensor]:
        """Return the master weights that have the shapes of their parameters, by slot."""
        masters = self._values.master_tensors()
        shapes = self._values.shapes
        return {slot: master for slot, master in masters.items() if master.shape == shapes[slot]}

    # ------------------------------------------------------------------------------------- checking

    def before_merge(self) -> None:
        """Drop the recordings that would change the site's own weights.

        This waits for the device, but only if the loop changes its weights itself. Raises
        `ConfigError` on all ranks for a bound that cannot be kept.
        """
        if not self._needs_check:
            return
        self._needs_check = False
        if not self._site.sum([len(self._recorded) + len(self._hidden)])[0]:
            return
        hidden = self._ranks_with(self._hidden)
        recorded = self._ranks_with(_slots_of(self._recorded))
        # A rerun may have collectives, so all ranks must make it, in the same order.
        failed = {slot for slot, num_ranks in recorded.items() if num_ranks < self._site.size}
        self._recorded.sort(key=lambda projection: min(projection.results))
        common = [own for own in self._recorded if failed.isdisjoint(own.results)]
        moving = _slots_of([own for own in common if not self._holds(own)])
        failed.update(self._ranks_with(moving))
        self._recorded = [own for own in common if failed.isdisjoint(own.results)]
        for projection in self._recorded:
            projection.is_checked = True
        if self._recorded:
            self._has_held = True
        # An older recording may only be out of date.
        current = {slot for slot in failed if self._recorded_at.get(slot) == self._step - 1}
        self._refuse_bounds({*hidden, *failed})
        self._warn_of({*hidden, *current})
        self._ever_hidden.update(hidden)
        self._hidden.clear()

    def _refuse_bounds(self, unrepeatable: set[int]) -> None:
        """Raise `ConfigError` if the last step may have bounded any of these parameters.

        One with zeros between values of both signs is pruned, and `pruning` keeps it so.
        """
        if not unrepeatable:
            return
        last = (slot for slot in unrepeatable if self._may_bound.get(slot) == self._step - 1)
        weights = self._values.tensors()
        own = {slot: local_part(weights[slot]) for slot in self._ranks_with(last)}
        with_zeros = self._ranks_with(slot for slot in own if (own[slot] == 0).any())
        negative = self._ranks_with(slot for slot in with_zeros if (own[slot] < 0).any())
        pruned = self._ranks_with(slot for slot in negative if (own[slot] > 0).any())
        if bounded := own.keys() - pruned:
            raise ConfigError(
                f"the loop changes {tensors_named(self._names_of(bounded))} after the optimizer's "
                f"step, in a way that cannot be repeated after a merge, so the run's model would "
                f"leave any bound that this enforces. Give the clamp or renormalisation, without "
                f"any decay, as `gm.join(project=function)`; if there is none, `project=False`"
            )

    def _holds(self, projection: Projection) -> bool:
        weights = self._masters if projection.is_of_masters else self._values.tensors()
        return is_at_rest(projection, weights)

    def _ranks_with(self, slots: Iterable[int]) -> dict[int, int]:
        """Return, for each slot that some rank names, the number of those ranks."""
        own = set(slots)
        counts = self._site.sum([slot in own for slot in range(len(self._values.shapes))])
        return {slot: round(count) for slot, count in enumerate(counts) if count}

    def _warn_of(self, slots: set[int]) -> None:
        if new := slots - self._warned_of:
            self._warned_of |= new
            names = tensors_named(self._names_of(new))
            notify_of_site(
                self._site,
                "bound_not_kept",
                f"the loop changes {names} after the optimizer's step, in a way that cannot be "
                f"repeated after a merge. If that enforces a bound, such as a clamp, give "
                f"`gm.join(project=function)`; if not, as with a weight decay, `project=False`",
            )

    # ----------------------------------------------------------------------------------- projecting

    def after_merge(self, slots: Collection[int], *, trains_next: bool) -> None:
        """Before a step, project the parameters that were written since the last one."""
        if self._has_held:
            self._merged.update(slots)
        if self._merged and trains_next:
            due = [own for own in self._known if not self._merged.isdisjoint(own.inputs)]
            self._project([own for own in due if own.is_of_masters], self._masters)
            self._project(due, self._values.tensors())
            self._merged = set()

    def project(self) -> None:
        self._project(self._known, self._values.tensors())

    def _project(self, projections: Sequence[Projection], weights: Mapping[int, Tensor]) -> None:
        for projection in projections:
            try:
                results = projection(weights)
            except RuntimeError, IndexError:
                self._warn_of(set(projection.results))
                continue
            for slot, values in results.items():
                local_part(weights[slot]).copy_(values)


def _outside_compiler(work: Callable[[], None]) -> None:
    """Call `work` with the compiler off, as its stance cannot change within a compiled function."""
    disable: Any = torch.compiler.disable
    disable(work)()


def _slots_of(projections: Iterable[Projection]) -> set[int]:
    return {slot for projection in projections for slot in projection.results}
