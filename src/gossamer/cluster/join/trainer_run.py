"""A run as the Trainer of any framework sees it: its length, its data, its step and its pauses."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

from torch import Tensor

from gossamer.cluster.join.alone import AloneRun
from gossamer.cluster.join.options import allowance_s
from gossamer.cluster.join.run import Run
from gossamer.cluster.join.site_run import SiteRun, is_site
from gossamer.cluster.join.trainer_data import TrainerData
from gossamer.errors import ConfigError

MARK = "gossamer"  # the key of `TrainerRun.mark` in a Trainer's checkpoints


class TrainerRun:
    """The interface by which an adapter makes a framework's Trainer a worker, or trains alone.

    Args:
        pause_at_most: how long announced work may last; see `Run.busy`.
        shard: whether all sites have the same dataset; None: they compare some examples.
        resume_option: the Trainer's name for a checkpoint to continue from.

    Attributes:
        first_step: the Trainer's step at the run's beginning: 0, or that of an earlier checkpoint.
        hooks: changes to the Trainer, which are undone when the run is left.
    """

    def __init__(
        self,
        run: Run,
        pause_at_most: float | str = "1h",
        shard: bool | None = None,
        resume_option: str = "resume",
    ) -> None:
        self.run = run
        self.data = TrainerData(run, shard)
        self.schedule = TrainerSchedule(self)
        self.first_step = self._resumed_step = 0
        self._within = 0  # the most `data.uncounted` at this step of the run, which may repeat
        self._num_samples: Tensor | int = 0  # of the uncounted steps
        self.has_started = False
        self.hooks = ExitStack()
        self._pause_at_most, self._resume_option = pause_at_most, resume_option
        self._pause = ExitStack()  # the announced work, until the next step
        self._training = ExitStack()

    # ----------------------------------------------------------------------------- before the start

    def check_new(self, ranks: int, advice: str = "make the process group first") -> None:
        """Raise `ConfigError` if the run has started, or its site lacks some of these `ranks`."""
        self.run._check_new()
        if is_site(self.run) and ranks > self.run._site.size:
            raise ConfigError(
                f"{ranks} processes train this model together, and are one worker: {advice}, and "
                f"give `gm.join(..., site=dist.group.WORLD)`"
            )

    @property
    def given_steps(self) -> int | None:
        """The run's steps, if --rounds decides them."""
        return self.run.num_steps if is_site(self.run) and self.run._has_given_rounds else None

    @property
    def began_before_0_6(self) -> bool:
        """Return whether the run keeps the schedule and data order of an earlier release."""
        return is_site(self.run) and self.run._keeps_former_schedule()

    def mark(self) -> dict[str, Any]:
        """Return what tells this run's checkpoints of the Trainer from earlier ones."""
        if not is_site(self.run):
            return {}
        options = self.run._options
        return {
            "folder": str(options.folder or options.address),
            "coordinator": options.address,
            "worker": self.run.worker,
            "first_step": self.first_step,
        }

    def is_own(self, mark: Mapping[str, Any] | None) -> bool:
        """Return whether a checkpoint is of this run, whose identity is unknown until it starts."""
        if not mark:
            return False
        same = {name for name, value in self.mark().items() if mark.get(name) == value}
        return "folder" in same or ("coordinator" in same and "worker" not in same)

    def resume(self, step: int, mark: Mapping[str, Any] | None) -> None:
        """Note the Trainer's checkpoint: the run continues an earlier one, and ignores its own."""
        if mark is not None and self.is_own(mark):
            self.first_step = mark["first_step"]
        else:
            self.first_step = self._resumed_step = step

    def add_ema(self, average: object) -> None:
        """Treat an average of the weights that the Trainer updates like one in `ema=`."""
        if is_site(self.run):
            self.run._ema.add_of_trainer(average)

    def start(
        self,
        last_step: int,
        epochs: float | None = None,
        *,
        tokenizer: object = None,
        compares: bool = False,
    ) -> None:
        """Start the run with the Trainer's length. Raises `ConfigError` if nothing is left.

        The `tokenizer` is saved with the model; with `compares`, all sites must have the same.
        """
        run, given = self.run, self.given_steps
        run._tokenizer = tokenizer
        if is_site(run):
            run._yields_to_rounds = run._concludes = True
            if compares:
                run._engine.tokenizer = tokenizer
        steps = math.ceil((last_step - self.first_step) / self.data.optimizer_steps)
        epochs = epochs if self.data.epoch_steps and not self.first_step else None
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

    # ------------------------------------------------------------------------------- while training

    @property
    def step(self) -> int:
        """The Trainer's `global_step`."""
        return self.first_step + self.run.steps_completed * self.data.optimizer_steps + self._within

    @property
    def last_step(self) -> int:
        """The Trainer's step at the end; always ahead while tokens keep the run going."""
        if self.run.over:
            return self.step
        return max(self.first_step + self.run.num_steps * self.data.optimizer_steps, self.step + 1)

    @property
    def position(self) -> str:
        """The run's progress in words, for messages."""
        return self.run._position() if is_site(self.run) else f"{self.step} steps"

    @property
    def is_leader(self) -> bool:
        """Return whether this process is its site's rank 0."""
        return self.run._rank == 0

    @property
    def rank_share(self) -> float:
        """The part of a whole site's count that each rank gives to `count_step` or `report`."""
        run = self.run
        return (
            run._engine.ranks_per_batch / run._site.size
            if is_site(run)
            else 1 / run._data_rank()[1]
        )

    def count_step(
        self, loss: Tensor | float | None, num_samples: Tensor | int | None = None
    ) -> range:
        """Count an optimizer step, and return the Trainer's steps that it has completed.

        There are none for some steps while this site does another's work, and several after a skip.
        """
        run, data, before, completed = self.run, self.data, self.step, self.run.steps_completed
        if num_samples is not None:
            num_samples = num_samples + self._num_samples if data.uncounted else num_samples
            self._num_samples = num_samples
        data.uncounted = (data.uncounted + 1) % data.optimizer_steps
        if not data.uncounted:
            run.step(loss, num_samples=num_samples)
        elif is_site(run):
            run._is_at_boundary = False
        self._within = max(self._within, data.uncounted) if run.steps_completed == completed else 0
        return range(min(before + 1, self.step) if self.run.over else before + 1, self.step + 1)

    def announce(self, work: str) -> AbstractContextManager[object]:
        """Announce to the others work that lasts until `end_pause`, or the end of a `with`."""
        self.end_pause()
        if self.has_started and not self.run.over:
            self._pause.enter_context(self.run.busy(work, at_most=self._pause_at_most))
        return self._pause

    def long_step(self, work: str) -> AbstractContextManager[None]:
        """Return a context for announced work that counts as training time."""
        if not is_site(self.run) or (process := self.run._process) is None:
            return nullcontext()
        return process.progress.busy(work, allowance_s(self._pause_at_most), is_step=True)

    def expect_sparse_rewards(self) -> None:
        """Tell the update guard that rounds may lack a gradient, so that norms may jump."""
        if is_site(self.run):
            self.run._engine.replica.sparse_steps = self.data.optimizer_steps

    def end_pause(self) -> None:
        """End the announced work."""
        self._pause.close()

    def shared_model(self) -> AbstractContextManager[None]:
        """Return a context in which the model has the run's weights, to evaluate or save them."""
        if not is_site(self.run):
            return nullcontext()
        return self.run._engine.using_shared_model(is_at_boundary=self.run._is_at_boundary)

    def report(self, means: Mapping[str, float], count: float) -> None:
        """Pool this rank's held-out "loss" and other means of `count` examples with the sites'."""
        if is_site(self.run):
            self.run._note_held_out({name: (mean * count, count) for name, mean in means.items()})

    def share_best(
        self,
        load: Callable[[], float | None],
        save: Callable[[float], None],
        metric: tuple[str, int],
        *,
        keeps: bool,
    ) -> bool:
        """Make the best of the sites' checkpoints the run's model; False if this site has left.

        Args:
            load: loads this site's best checkpoint, if any, and returns its score; lower is better.
            save: saves the model as the best checkpoint, with this score.
            metric: its name, and the sign that makes a score of it.
            keeps: the program goes on with that model, and not with the last.
        """
        run = self.run
        self.end_pause()
        if isinstance(run, AloneRun):
            if keeps:
                load()
            if keeps and run.over:  # otherwise `leave` saves it
                run._results.save(run._model, run._tokenizer)
            return True
        assert is_site(run)
        if not _reaches_end(run):
            return False
        if run._process is not None:
            run._process.best_metric = metric
        values = run._engine.values
        last, score = values.copy_on_host(), load()
        run._conclude(math.inf if score is None else score)
        if (best := run.summary.get("best")) is not None:
            save(float(best["score"]))
        if best is None or not keeps:
            values.restore(last)
        if best is None and score is not None and run.summary.get("came_late"):
            save(score)
        return True

    def share_last(self, call_hooks: Callable[[], bool]) -> None:
        """Call the Trainer's last hooks, which return whether they have changed the weights.

        If so, the mean of the sites' weights becomes the run's model, unless a best one has.
        """
        run = self.run
        self.end_pause()
        if isinstance(run, AloneRun):
            if call_hooks():
                run._results.save(run._model, run._tokenizer)
            return
        assert is_site(run)
        has_result = _reaches_end(run)
        if call_hooks() and has_result:
            if not run._engine.steps_here:  # its hooks have seen no training
                run._engine.values.give()
            run._conclude(0.0 if run._engine.steps_here else math.inf)

    def leave(self, error: BaseException | None = None, *, is_interrupted: bool = False) -> None:
        """Undo the hooks and leave the run. A Trainer that has stopped is like a loop's `break`.

        With --rounds it may have stopped to resume later, as up to 0.4.0, and leaves at once.
        """
        run = self.run
        self.end_pause()
        self.hooks.close()
        if not self.has_started:
            return
        is_early = False
        if (
            error is None
            and is_site(run)
            and not run.over
            and (is_interrupted or run._has_given_rounds)
        ):
            is_early = True
            run._leave()
        run.finish(error)
        self._training.close()
        if is_early:
            warnings.warn(
                f"the Trainer has stopped after {self.position}, and the run continues without "
                f"this worker; `run.end_early()` ends it for all",
                stacklevel=3,
            )


def _reaches_end(run: SiteRun) -> bool:
    """Complete the round of a Trainer that has stopped; return whether the run has its result."""
    if not (run.over or run._has_given_rounds):
        run._complete_round()
    return run._engine.outcome is not None and run._engine.outcome.summary is not None


class TrainerSchedule:
    """A Trainer's learning-rate schedule, which by epochs is the one that it has alone."""

    def __init__(self, part: TrainerRun) -> None:
        self._part = part

    def steps(self, wanted: int, *, is_by_epochs: bool) -> int:
        """Return the length for a Trainer's schedule, which must last for any given --rounds."""
        run, given = self._part.run, self._part.given_steps
        if given is None:
            return wanted
        rounds = math.ceil((wanted - self._part.first_step) / run.method.inner_steps)
        if rounds == run.num_rounds and run.tokens is None:
            return wanted
        return given if is_by_epochs else max(wanted, given)

    def check(self, last_step: int, *, is_constant: bool) -> None:
        """Raise `ConfigError` if a resumed schedule ends before the given rounds of a new run."""
        run, step = self._part.run, self._part._resumed_step
        if not step or run.is_alone or step + run.num_steps <= last_step:
            return
        if run.steps_completed:  # the checkpoint is this run's after all, from before 0.5.0
            self._part.first_step = max(0, last_step - run.num_steps)
        elif not is_constant:
            raise ConfigError(
                f"{self._part._resume_option}: the Trainer continues at step {step} of "
                f"{last_step}, and the run begins with all of its {run.num_steps} steps, so the "
                f"learning-rate schedule would end before it. To continue the schedule, give "
                f"`max_steps={step + run.num_steps}` or leave --rounds out; to begin a new one, "
                f"load the weights alone. A run continues by itself from `folder=`"
            )

    def is_fixed(self) -> bool:
        """Return whether a setting or earlier training has fixed the schedule's steps."""
        is_set = self._part.first_step or self._part.given_steps or self._part.run.tokens
        return bool(is_set or self._part.run.is_alone or self._part.began_before_0_6)

    def batches_alone(self) -> int | None:
        """Return the batches of an epoch alone; None unless the sites divide one dataset."""
        loader, schedules = self._part.run._loader, self._part.run._schedules
        if loader is None or not self._part.data.epoch_steps or not loader._is_shared:
            return None
        batches, rest = divmod(loader.batching().examples, loader.site_batch)
        schedules.batches = batches + (rest > 0 and not loader._drops_last)
        return schedules.batches

    def steps_alone(self) -> int | None:
        """Return the optimizer's steps for `batches_alone`."""
        if (loader := self._part.run._loader) is None or not (batches := self.batches_alone()):
            return None
        return math.ceil(batches / loader.accumulate) * loader.optimizer_steps

    def length_alone(self) -> AbstractContextManager[None]:
        """Return a context in which the prepared loader's length is `batches_alone`."""
        return self._part.run._schedules.length_alone()

    def count_alone(self, schedulers: object) -> None:
        """Let the run move schedulers that were made for `batches_alone`, by its examples."""
        self._part.run._schedules.count_alone(schedulers)
