"""A run as the Trainer of any framework sees it: its length, its data, its step and its pauses."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from torch import Tensor

from gossamer.cluster.join.loaders.streams import length_of
from gossamer.cluster.join.loaders.user_loader import UserLoader
from gossamer.cluster.join.run import Run
from gossamer.cluster.join.site import notify_of_site
from gossamer.errors import ConfigError
from gossamer.integrations.data import is_shared, samplers_of

MARK = "gossamer"  # the key of `TrainerRun.mark` in a Trainer's checkpoints


class TrainerRun:
    """The part that the callbacks have in common.

    Args:
        resume_option: the Trainer's name for a checkpoint to continue from.

    Attributes:
        first_step: the Trainer's step at the run's beginning: 0, or that of an earlier checkpoint.
        epoch_steps: steps in an epoch of the run's order; None without one, or without a length.
        epoch: the run's epoch that the Trainer is in.
        hooks: changes to the Trainer, which are undone when the run is left.
    """

    def __init__(
        self, run: Run, pause_at_most: float | str, shard: bool | None, resume_option: str
    ) -> None:
        self.run = run
        self.first_step = 0
        self.epoch_steps: int | None = None
        self.epoch: int | None = None
        self.has_started = False
        self.hooks = ExitStack()
        self._pause_at_most, self._shard, self._resume_option = pause_at_most, shard, resume_option
        self._pause = ExitStack()  # the announced work, until the next step
        self._training = ExitStack()
        self._resumed_step = 0

    # ----------------------------------------------------------------------------- before the start

    def prepare(self, loader: Any, accumulate: int, obstacle: str | None = None) -> Any:
        """Return a loader in the run's data order; None if the Trainer has to keep its own.

        Args:
            obstacle: a setting of the Trainer that the run's order does not allow.
        """
        run = self.run
        if run._loader is None:  # otherwise the program has prepared it
            if run.is_alone:
                return None
            if run._state.has_position_of(loader):
                obstacle = "`state=` has the data's position"
            elif any(hasattr(own, "repeat_count") for own in samplers_of(loader)):
                obstacle = "the sampler repeats its batches"  # TRL's, for groups of generations
            try:
                is_other = (user := UserLoader(loader)).is_plain  # perhaps a list of loaders
            except ConfigError:
                is_other = True
            if is_other:
                obstacle = obstacle or f"a {type(loader).__name__} is no single, plain DataLoader"
            if obstacle:
                run._unprepared, run._implies_size = loader, self._shard is False
                self.warn_of_own_order(obstacle)
                return None
            is_declared = self._shard is not None or run._has_data_weights
            run.prepare(loader, shard=self._shard if is_declared else is_shared(run, user))
            run._implies_size &= is_declared  # data that merely differ may be one dataset's shards
        prepared = run._loader
        assert prepared is not None
        prepared.accumulate = accumulate
        steps = prepared.batching().epoch_steps
        self.epoch_steps = None if length_of(prepared) is None else steps
        return prepared

    def warn_of_own_order(self, obstacle: str) -> None:
        """Tell the user that the run does not divide the Trainer's data."""
        if self.run.num_workers > 1:
            notify_of_site(
                self.run._site,
                "order_not_guaranteed",
                f"{obstacle}, so the run does not divide the data: each site reads all that it is "
                f"given, and examples may be skipped and repeated when a site is lost",
            )

    @property
    def is_ordered(self) -> bool:
        """Return whether the Trainer reads the run's data order."""
        return self.run._loader is not None

    @property
    def given_steps(self) -> int | None:
        """The run's steps, if --rounds decides them."""
        return self.run.num_steps if not self.run.is_alone and self.run._has_given_rounds else None

    def mark(self) -> dict[str, Any]:
        """Return what tells this run's checkpoints of the Trainer from earlier ones."""
        options = self.run._options
        return {
            "folder": str(options.folder or options.address),
            "coordinator": options.address,
            "worker": self.run.worker,
            "first_step": self.first_step,
        }

    def is_own(self, mark: Mapping[str, Any] | None) -> bool:
        """Return whether a checkpoint is of this run, whose identity is unknown until it starts."""
        if not mark or self.run.is_alone:
            return False
        same = {name for name, value in self.mark().items() if mark.get(name) == value}
        return "folder" in same or ("coordinator" in same and "worker" not in same)

    def resume(self, step: int, mark: Mapping[str, Any] | None) -> None:
        """Note the Trainer's checkpoint: the run continues an earlier one, and ignores its own."""
        if mark is not None and self.is_own(mark):
            self.first_step = mark["first_step"]
        else:
            self.first_step = self._resumed_step = step

    def start(self, last_step: int, epochs: float | None) -> None:
        """Start the run with the Trainer's length. Raises `ConfigError` if nothing is left."""
        run, given = self.run, self.given_steps
        steps = last_step - self.first_step
        epochs = epochs if self.epoch_steps and not self.first_step else None
        run._yields_to_rounds = run._concludes = True
        if given is not None and (steps < 1 or (given in (steps, last_step) and not epochs)):
            run.start()
        elif steps < 1 and not run.is_alone:
            raise ConfigError(
                f"{self._resume_option}: the checkpoint is at step {self.first_step}, and with all "
                f"sites the training has {last_step}; train for longer, or load the weights alone"
            )
        else:
            self._training.enter_context(run._training(max(1, steps), epochs))
        self.has_started = True

    def check_schedule(self, last_step: int, *, is_constant: bool) -> None:
        """Raise `ConfigError` if a resumed schedule ends before the given rounds of a new run."""
        run, step = self.run, self._resumed_step
        if not step or run.is_alone or step + run.num_steps <= last_step:
            return
        if run.steps_completed:  # the checkpoint is this run's after all, from before 0.5.0
            self.first_step = max(0, last_step - run.num_steps)
        elif not is_constant:
            raise ConfigError(
                f"{self._resume_option}: the Trainer continues at step {step} of {last_step}, and "
                f"the run begins with all of its {run.num_steps} steps, so the learning-rate "
                f"schedule would end before it. To continue the schedule, give "
                f"`max_steps={step + run.num_steps}` or leave --rounds out; to begin a new one, "
                f"load the weights alone. A run continues by itself from `folder=`"
            )

    # ------------------------------------------------------------------------------- while training

    @property
    def step(self) -> int:
        """The Trainer's `global_step`."""
        return self.first_step + self.run.steps_completed

    @property
    def last_step(self) -> int:
        """The Trainer's step at the end; always ahead while tokens keep the run going."""
        if self.run.over:
            return self.step
        return max(self.first_step + self.run.num_steps, self.step + 1)

    @property
    def has_epoch_ended(self) -> bool:
        """Return whether the next step is in another epoch of the run's order."""
        return self.is_ordered and self.run._epoch() != self.epoch

    @property
    def first_epoch(self) -> int:
        """The Trainer's epoch at the run's beginning."""
        return self.first_step // self.epoch_steps if self.epoch_steps else 0

    @property
    def steps_in_epoch(self) -> int:
        """The run's steps that are done in `epoch`."""
        if self.epoch_steps is None or self.epoch is None:
            return self.run.steps_completed
        return max(0, self.epoch_steps - max(0, self._epoch_end - self.run.steps_completed))

    def begin_epoch(self) -> None:
        """Enter the epoch of the run's next step."""
        self.epoch = self.run._epoch()
        if self.epoch is not None and (queue := self.run._queue()) is not None:
            self._epoch_end = queue.settings.division.end_of(self.epoch)
            self.run._begin_pass(self.epoch)

    def count_step(self, loss: Tensor | None, num_samples: Tensor | int | None) -> range:
        """Count an optimizer step, and return the Trainer's steps that it has completed.

        There are none for some steps while this site does another's work, and several after a skip.
        """
        before = self.step
        self.run.step(loss, num_samples=num_samples)
        return range(min(before + 1, self.step) if self.run.over else before + 1, self.step + 1)

    def announce(self, work: str) -> None:
        """Announce to the others work that lasts until `end_pause`."""
        self.end_pause()
        if self.has_started and not self.run.over:
            self._pause.enter_context(self.run.busy(work, at_most=self._pause_at_most))

    def end_pause(self) -> None:
        """End the announced work."""
        self._pause.close()

    @property
    def has_result(self) -> bool:
        """Return whether the run has ended with this site."""
        return (outcome := self.run._own.outcome) is not None and outcome.summary is not None

    def share_best(
        self,
        load: Callable[[], float | None],
        save: Callable[[float], None],
        metric: tuple[str, int],
        *,
        keeps: bool,
    ) -> None:
        """Make the best of the sites' checkpoints the run's model.

        Args:
            load: loads this site's best checkpoint, if any, and returns its score; lower is better.
            save: saves the model as the best checkpoint, with this score.
            metric: its name, and the sign that makes a score of it.
            keeps: the program goes on with that model, and not with the last.
        """
        run = self.run
        self.end_pause()
        if not (run.over or run._has_given_rounds):
            run._complete_round()
        if not self.has_result:
            return
        if run._process is not None:
            run._process.best_metric = metric
        values = run._own.values
        last, score = values.copy_on_host(), load()
        run._conclude(math.inf if score is None else score)
        if (best := run.summary.get("best")) is not None:
            save(float(best["score"]))
        if best is None or not keeps:
            values.restore(last)
        if best is None and score is not None and run.summary.get("came_late"):
            save(score)

    def leave(self, error: BaseException | None = None, *, is_interrupted: bool = False) -> None:
        """Undo the hooks and leave the run. A Trainer that has stopped is like a loop's `break`.

        With --rounds it may have stopped to resume later, as up to 0.4.0, and leaves at once.
        """
        run = self.run
        self.end_pause()
        self.hooks.close()
        if not self.has_started:
            return
        is_early = error is None and not run.is_alone and not run.over
        is_early = is_early and (is_interrupted or run._has_given_rounds)
        if is_early:
            run._leave()
        run.finish(error)
        self._training.close()
        if is_early:
            warnings.warn(
                f"the Trainer has stopped after {run._position()}, and the run continues without "
                f"this worker; `run.end_early()` ends it for all",
                stacklevel=3,
            )

    def schedule_steps(self, wanted: int, *, is_by_epochs: bool) -> int:
        """Return the length for a Trainer's schedule, which must last for any given --rounds."""
        run, given = self.run, self.given_steps
        if given is None:
            return wanted
        rounds = math.ceil((wanted - self.first_step) / run.method.inner_steps)
        if rounds == run.num_rounds and run.tokens is None:
            return wanted
        return given if is_by_epochs else max(wanted, given)
