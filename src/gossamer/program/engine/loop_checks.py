"""Finds mistakes in a user's loop that would otherwise spoil a run silently.

One is to call `run.step` for each micro-batch of gradient accumulation, which makes rounds shorter
than planned. A global hook on optimizer steps reveals it (`_StepCheck`).
"""

import warnings
from threading import get_ident

import torch
from torch import nn

from gossamer.program.engine.setup import EngineSetup
from gossamer.program.ranks.site import notify_of_site
from gossamer.program.schedule.rate_checks import OwnCounterCheck
from gossamer.program.schedule.run_length import TokenCheck
from gossamer.program.schedule.unpassed import StraySchedulers
from gossamer.training.step_hooks import AFTER_STEP
from gossamer.training.tensor_kinds import dense_parts

_IN_A_ROW = 2  # optimizer steps after accumulated batches that show the mistake
# A rank sees neither the overflows of the others, nor gradients that are not yet reduced. But a
# `GradScaler` halves its scale with each skipped step, so it does not skip this often.
_IN_A_ROW_IF_SHARDED = 16
OVER_READS_MAX = 1000  # so many reads of `Run.over` without a step suggest an empty loader


class _StepCheck:
    """Detects a loop that calls `run.step` more often than `optimizer.step()`.

    Only optimizer steps in the thread that creates this object count. A `run.step` without an
    optimizer step means gradient accumulation if the model still holds gradients. After a step that
    a `GradScaler` has skipped, they are instead cleared or not finite.

    Args:
        sees_overflows: the optimizer is also called for skipped steps, so the gradients need not be
            inspected.
    """

    def __init__(self, model: nn.Module, *, sees_overflows: bool = False) -> None:
        self._model = model
        is_sharded = any(hasattr(parameter, "to_local") for parameter in model.parameters())
        self._looks = not (is_sharded or sees_overflows)
        self._limit = _IN_A_ROW_IF_SHARDED if is_sharded and not sees_overflows else _IN_A_ROW
        self._thread = get_ident()
        self._accumulates: bool | None = None  # None: no call since the optimizer's last step
        self._num_in_a_row = 0
        self._has_stepped = False
        self._remove_hook = AFTER_STEP.add(self._on_optimizer_step)

    def _on_optimizer_step(self, *_: object) -> None:
        if torch.compiler.is_compiling() or get_ident() == self._thread:
            self._has_stepped = True

    def called(self) -> bool:
        """Count a call of `run.step`; return True, once, if it is called for each micro-batch."""
        if not self._has_stepped:
            if self._accumulates is None:  # one look only, as it waits for the device
                self._accumulates = not self._looks or _holds_gradients(self._model)
            return False
        self._num_in_a_row = self._num_in_a_row + 1 if self._accumulates else 0
        self._accumulates = None
        self._has_stepped = False
        is_wrong = self._num_in_a_row == self._limit
        if is_wrong:
            self.end()
        return is_wrong

    def end(self) -> None:
        """Remove the hook on optimizer steps."""
        self._remove_hook()


def _holds_gradients(model: nn.Module) -> bool:
    """Return whether a model's gradients are all finite, and not all zero."""
    gradients = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
    parts = [part for gradient in gradients for part in dense_parts(gradient)]
    return all(part.isfinite().all() for part in parts) and any(part.any() for part in parts)


class LoopChecks:
    """Checks how a loop calls its run, in the user's thread."""

    def __init__(self, setup: EngineSetup) -> None:
        self._setup = setup
        self._site = setup.program.site
        self._steps: _StepCheck | None = None  # from `begin` on
        self._strays: StraySchedulers | None = None
        self._own_counter: OwnCounterCheck | None = None
        self._tokens = TokenCheck()
        self._num_over_reads = 0  # since the last step

    def begin(self) -> None:
        """Hook into the optimizers' steps."""
        program = self._setup.program
        sees_overflows = program.optimizer is not None and program.optimizer.steps_on_overflow
        self._steps = _StepCheck(program.values.model, sees_overflows=sees_overflows)
        if program.optimizer is not None:
            state = self._setup.user_state.objects.values()
            self._strays = StraySchedulers(program.optimizer.optimizers, state, program.rates)
            if program.rates.schedule is None:
                ratio = float(self._setup.plan.step_ratio)
                self._own_counter = OwnCounterCheck(program.optimizer, ratio)

    def close(self) -> None:
        """Remove the hooks."""
        if self._strays is not None:
            self._strays.close()
        if self._steps is not None:
            self._steps.end()

    def note_over_read(self) -> None:
        """Warn if a loop keeps asking whether the run is over, without doing a step."""
        self._num_over_reads += 1
        if self._num_over_reads == OVER_READS_MAX:
            warnings.warn(
                "this loop does no steps, and the other workers wait for it: its data loader gives "
                "no batches. It may be a generator, which ends after one epoch, or have fewer "
                "examples than a batch, with `drop_last`",
                stacklevel=4,  # the caller of `Run.over`
            )

    def check_step(self, *, is_first: bool) -> None:
        """Check a call of `run.step`. Raises `ConfigError`."""
        program = self._setup.program
        self._num_over_reads = 0
        if self._strays is not None:
            self._strays.check()
        if self._own_counter is not None and not self._setup.knows_length():
            self._own_counter.check()
        if self._steps is not None and self._steps.called():
            notify_of_site(
                self._site,
                "steps_miscounted",
                "`run.step` is called several times for each step of the optimizer, so that rounds "
                "are shorter than planned: with gradient accumulation, call it after "
                "`optimizer.step()` only (with an engine: after the last micro-batch)",
            )
        if not is_first or program.optimizer is None or program.has_master_weights:
            return  # the optimizer may hold only the master weights
        if unknown := program.optimizer.unknown():
            notify_of_site(
                self._site,
                "parameters_not_trained",
                f"the optimizers that `gm.join` was given do not train {unknown[0]!r} and "
                f"{len(unknown) - 1} other parameters, which the workers exchange in each round. "
                f"If they are trained, pass all optimizers of this model; if not, freeze them "
                f"(`requires_grad_(False)`) before `gm.join`",
            )

    def check_samples(self, num_steps: int, num_samples: int) -> None:
        """Check the samples of the site's first steps against the token budget."""
        if self._setup.length is None:
            return
        if warning := self._tokens.add(self._setup.length, num_steps, num_samples):
            notify_of_site(self._site, "token_budget", warning)
