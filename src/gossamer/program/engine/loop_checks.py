"""Finds mistakes in a user's loop that would otherwise spoil a run silently."""

import warnings

from gossamer.program.engine.setup import EngineSetup
from gossamer.program.engine.step_check import StepCheck
from gossamer.program.ranks.site import notify_of_site
from gossamer.program.schedule.rate_checks import OwnCounterCheck
from gossamer.program.schedule.run_length import TokenCheck
from gossamer.program.schedule.unpassed import StraySchedulers

OVER_READS_MAX = 1000  # so many reads of `Run.over` without a step suggest an empty loader


class LoopChecks:
    """Checks how a loop calls its run, in the user's thread."""

    def __init__(self, setup: EngineSetup) -> None:
        self._setup = setup
        self._site = setup.program.site
        self._steps: StepCheck | None = None  # from `begin` on
        self._strays: StraySchedulers | None = None
        self._own_counter: OwnCounterCheck | None = None
        self._tokens = TokenCheck()
        self._num_over_reads = 0  # since the last step

    def begin(self) -> None:
        """Hook into the optimizers' steps."""
        program = self._setup.program
        sees_overflows = program.optimizer is not None and program.optimizer.steps_on_overflow
        self._steps = StepCheck(program.values.model, sees_overflows=sees_overflows)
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
