"""Lets the Trainer of any framework, which owns its training loop, be a worker of a run.

A framework's adapter calls `TrainerRun` from the Trainer's hooks, to pass on the training length,
the data loader, each step, and pauses such as evaluations.
"""

import math
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cached_property
from typing import Any, cast

from torch import Tensor, nn

from gossamer.cluster.process.needs import TrainerFiles
from gossamer.core.units import format_count
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.printing import tensors_named
from gossamer.program.alone import AloneRun
from gossamer.program.options import allowance_s
from gossamer.program.run import Run
from gossamer.program.site.site_run import SiteRun
from gossamer.program.state.optimizer import parameters_by_optimizer
from gossamer.program.trainer_best import GradientCheck, StoredBest
from gossamer.program.trainer_data import TrainerData
from gossamer.program.trainer_site import TrainerSite, is_site
from gossamer.runtime.membership.protocol import HeldOutLoss
from gossamer.training.layout import plain_name
from gossamer.training.tensor_kinds import unusual_kind

MARK = "gossamer"  # the key of `TrainerRun.mark` in a Trainer's checkpoints


class TrainerRun:
    """The interface through which an adapter connects a framework's Trainer to a `Run`.

    The Trainer then is a worker of a distributed run, or trains alone if there is no coordinator.

    Args:
        pause_at_most: how long other workers wait for work between steps; see `Run.busy`.
        shard: True if all sites have the same dataset, which the run then divides; None: the sites
            compare some examples to find out.
        resume_option: the name of the Trainer's option to resume from a checkpoint, for messages.

    Attributes:
        first_step: the Trainer's step at the run's beginning: 0, or that of an earlier checkpoint.
        resumed_step: that of a checkpoint which lacks this run's `mark`; otherwise 0.
        decides: set by an adapter whose evaluations choose a best checkpoint, or may stop the run.
        hooks: changes to the Trainer, which are undone when the run is left.
    """

    def __init__(
        self,
        run: Run,
        pause_at_most: float | str = "1h",
        shard: bool | None = None,
        resume_option: str = "resume",
    ) -> None:
        self.run = cast(SiteRun | AloneRun, run)  # as all runs of `gm.join` are
        self.data = TrainerData(self.run, shard)
        self.schedule = TrainerSchedule(self)
        self.first_step = 0
        self.resumed_step = 0
        self._within = 0  # highest `data.uncounted` in this step of the run, which may repeat
        self._num_samples: Tensor | int = 0  # samples since the last call of `run.step`
        self.has_started = False
        self.decides = False
        self.hooks = ExitStack()
        self._pause_at_most = pause_at_most
        self.resume_option = resume_option
        self._pause = ExitStack()  # the announced work, until the next step
        self._training = ExitStack()
        self._trainable: dict[Tensor, str] = {}  # with their names

    @cached_property
    def _site(self) -> TrainerSite:
        assert is_site(self.run)
        return TrainerSite(self.run)

    @cached_property
    def gradients(self) -> GradientCheck:
        """The check for a site's Trainer that has a best checkpoint."""
        assert is_site(self.run)
        return GradientCheck(self.run)

    @cached_property
    def stored_best(self) -> StoredBest:
        """The site's store for its Trainer's best checkpoint; only after the run's start."""
        assert is_site(self.run)
        return StoredBest(self.run)

    # ----------------------------------------------------------------------------- before the start

    def note_trainable(self, model: nn.Module, *, may_add_any: bool = False) -> None:
        """Note what the Trainer's optimizer was made to train, before callbacks can freeze it.

        Args:
            may_add_any: a callback may add frozen parameters to the optimizer later.
        """
        self._trainable = {
            own: name
            for name, own in model.named_parameters()
            if own.requires_grad or (may_add_any and _can_be_trained(own))
        }

    @contextmanager
    def all_trainable(self, optimizer: object) -> Iterator[None]:
        """Return a context for the start, in which nothing of `note_trainable` is frozen.

        A callback may unfreeze it later, and a run exchanges only what it has begun with.
        """
        frozen = [parameter for parameter in self._trainable if not parameter.requires_grad]
        stepped = {own for group in parameters_by_optimizer(optimizer) for own in group}
        # An optimizer with master weights has none of the model's parameters.
        if self.run.inputs.adds_groups is None and not stepped.isdisjoint(self._trainable):
            frozen = [parameter for parameter in frozen if parameter in stepped]
        if frozen and is_site(self.run):  # a resumed run has the parameters of its checkpoints
            left_out = self.run.sites.frozen_in_checkpoint()
            frozen = [own for own in frozen if plain_name(self._trainable[own]) not in left_out]
        if frozen and is_site(self.run) and self.is_leader:
            self._tell_of_frozen(frozen)
        with ExitStack() as refreeze:
            for parameter in frozen:
                refreeze.callback(parameter.requires_grad_().requires_grad_, False)
            yield

    def _tell_of_frozen(self, frozen: Sequence[Tensor]) -> None:
        names = tensors_named([self._trainable[parameter] for parameter in frozen])
        notify(
            "frozen_but_exchanged",
            f"a callback has frozen {format_count(_num_values(frozen))} of the model's "
            f"{format_count(_num_values(self._trainable))} trainable parameters ({names}). They "
            f"are still exchanged and saved in checkpoints, as it may unfreeze them. If it never "
            f"does, freeze them before `train()` or `fit()`, which saves that traffic and space",
            severity="info",
        )

    def check_new(self, ranks: int, advice: str = "make the process group first") -> None:
        """Raise `ConfigError` if the run has started, or its site has fewer than `ranks` ranks."""
        self.run.check_new()
        if is_site(self.run) and ranks > self.run.site.size:
            raise ConfigError(
                f"{ranks} processes train this model together, and are one worker: {advice}, and "
                f"give `gm.join(..., site=dist.group.WORLD)`"
            )

    @property
    def given_steps(self) -> int | None:
        """The run's total steps if --rounds has set them; otherwise None."""
        return self.run.num_steps if is_site(self.run) and self.run.sites.has_given_rounds else None

    def mark(self) -> dict[str, Any]:
        """Return the metadata that marks a Trainer's checkpoint as written during this run."""
        if not is_site(self.run):
            return {}
        options = self.run.options
        return {
            "folder": str(options.folder or options.address),
            "coordinator": options.address,
            "worker": self.run.worker,
            "first_step": self.first_step,
        }

    def is_own(self, mark: Mapping[str, Any] | None) -> bool:
        """Return True if a Trainer's checkpoint with this `mark` was written during this run.

        The folder and the coordinator's address decide, as the run's ID is unknown until it starts.
        """
        if not mark:
            return False
        same = {name for name, value in self.mark().items() if mark.get(name) == value}
        return "folder" in same or ("coordinator" in same and "worker" not in same)

    def resume(self, step: int, mark: Mapping[str, Any] | None) -> None:
        """Set `first_step` from the checkpoint at `step` that the Trainer resumes from.

        A checkpoint of earlier training makes the run begin at `step`. One that was written during
        this run, as its `mark` shows, keeps the original `first_step`: the run restores its own
        progress.
        """
        if mark is not None and self.is_own(mark):
            self.first_step = mark["first_step"]
        else:
            self.first_step = step
            self.resumed_step = step

    def add_ema(self, average: object) -> None:
        """Register the Trainer's moving average of the weights, as `gm.join(ema=...)` would."""
        if is_site(self.run):
            self.run.given.ema.add_of_trainer(average)

    def start(
        self,
        last_step: int,
        epochs: float | None = None,
        *,
        tokenizer: object = None,
        compares: bool = False,
        files: TrainerFiles | None = None,
    ) -> None:
        """Start the run with the Trainer's length. Raises `ConfigError` if nothing is left.

        The `tokenizer` is saved with the model; with `compares`, it must be equal at all sites.
        The host's budget leaves room for the Trainer's own `files`.
        """
        run = self.run
        run.inputs.trainer_files = files
        given = self.given_steps
        run.inputs.has_trainer = True
        run.inputs.tokenizer = tokenizer
        run.inputs.compares_tokenizer = compares
        steps = math.ceil((last_step - self.first_step) / self.data.optimizer_steps)
        if self.first_step or not self.data.epoch_steps:
            epochs = None
        repeats_given = given in (steps, last_step) and not epochs
        if given is not None and (steps < 1 or repeats_given):
            run.start()
        elif steps < 1 and not run.is_alone:
            raise ConfigError(
                f"{self.resume_option}: the checkpoint is at step {self.first_step}, and with all "
                f"sites the training has {last_step}; train for longer, or load the weights alone"
            )
        else:
            self._training.enter_context(run.training(max(1, steps), epochs))
        self.has_started = True

    # ------------------------------------------------------------------------------- while training

    @property
    def step(self) -> int:
        """The value that the Trainer's `global_step` should have at the run's current progress."""
        return self.first_step + self.run.steps_completed * self.data.optimizer_steps + self._within

    @property
    def last_step(self) -> int:
        """The Trainer's `global_step` at which training ends.

        It stays above `step` until the run is over, as a token budget may keep the run going.
        """
        if self.run.over:
            return self.step
        return max(self.first_step + self.run.num_steps * self.data.optimizer_steps, self.step + 1)

    @property
    def position(self) -> str:
        """The run's progress in words, for messages."""
        return self.run.describe_position() if is_site(self.run) else f"{self.step} steps"

    @property
    def is_leader(self) -> bool:
        """Return whether this process is its site's rank 0."""
        return self.run.sites.rank == 0

    @property
    def rank_share(self) -> float:
        """The factor that turns a site-wide count into this rank's, for `count_step` or `report`.

        It is 1 divided by the number of data-parallel ranks.
        """
        if is_site(self.run) and self.has_started:
            return self._site.ranks_per_batch / self.run.site.size
        return 1 / self.run.sites.data_rank()[1]

    def count_step(
        self, loss: Tensor | float | None, num_samples: Tensor | int | None = None
    ) -> range:
        """Count an optimizer step, and return the range of `global_step` values that it completes.

        The range is empty for some steps while this site makes up for a missing site, and has
        several values when this site skips ahead.
        """
        run = self.run
        data = self.data
        if self.decides and is_site(run):
            run.engine.queries.merged.release()
        before = self.step
        completed = self.run.steps_completed
        if num_samples is not None:
            num_samples = num_samples + self._num_samples if data.uncounted else num_samples
            self._num_samples = num_samples
        data.uncounted = (data.uncounted + 1) % data.optimizer_steps
        if not data.uncounted:
            run.step(loss, num_samples=num_samples)
        elif is_site(run):
            self._site.note_uncounted_step()
        self._within = max(self._within, data.uncounted) if run.steps_completed == completed else 0
        return range(min(before + 1, self.step) if self.run.over else before + 1, self.step + 1)

    def announce(self, work: str) -> AbstractContextManager[object]:
        """Tell the other workers to wait for `work` between two steps, such as an evaluation.

        The pause lasts until `end_pause`, or until the returned context exits.
        """
        self.end_pause()
        if self.has_started and not self.run.over:
            self._pause.enter_context(self.run.busy(work, at_most=self._pause_at_most))
        return self._pause

    def long_step(self, work: str) -> AbstractContextManager[None]:
        """Return a context for a slow part of a step, such as a rollout; other workers wait for it.

        Unlike a pause, it counts as training time.
        """
        if not is_site(self.run):
            return nullcontext()
        return self._site.long_step(work, allowance_s(self._pause_at_most))

    def expect_sparse_rewards(self) -> None:
        """Tell the check for outlier updates that whole rounds may have no gradient.

        With sparse rewards the norm of an update may jump although nothing is wrong.
        """
        if is_site(self.run):
            self._site.expect_sparse_steps(self.data.optimizer_steps)

    def end_pause(self) -> None:
        """End the pause that `announce` has begun, if there is one."""
        self._pause.close()

    def begin_evaluation(self, *, is_replaced: bool = False) -> None:
        """With `decides`, let `shared_model` give the newest merged weights until the next step.

        Args:
            is_replaced: the program has swapped other weights in, which then stay.
        """
        run = self.run
        if self.decides and is_site(run) and not run.over:
            run.engine.queries.hold_merged_model(is_replaced=is_replaced)

    def shared_model(self) -> AbstractContextManager[None]:
        """Return a context for evaluating or saving the weights that the sites last agreed on.

        The model gets them temporarily, and only in a run that weights sites by their own data, or
        after `begin_evaluation`. Otherwise it keeps this site's weights.
        """
        if not is_site(self.run) or not self.has_started:
            return nullcontext()
        return self._site.shared_model()

    def report(self, means: Mapping[str, float], count: float) -> None:
        """Report this rank's evaluation result, which the run pools with those of all sites.

        `means` has the held-out "loss" and any other metrics, as means over `count` examples.
        """
        if is_site(self.run):
            self._site.report_evaluation(
                {name: (mean * count, count) for name, mean in means.items()}
            )

    @property
    def evaluations(self) -> tuple[HeldOutLoss, ...]:
        """Each evaluation of `report` that has been pooled so far, oldest first.

        `Run.held_out` has only the first of each round.
        """
        return self._site.evaluations if is_site(self.run) else ()

    def end_early(self, reason: str) -> bool:
        """End the run for all sites; return False if the Trainer must train until `run.over`."""
        self.run.end_early(reason)
        return not is_site(self.run) or self._site.can_end_within_round()

    def share_best(
        self,
        load: Callable[[], float | None],
        save: Callable[[float], None],
        metric: tuple[str, int],
        *,
        keeps: bool,
        evaluate: Callable[[], float] | None = None,
    ) -> bool:
        """Make the best checkpoint among all sites the run's final model.

        Returns False if this site has left the run before its end.

        Args:
            load: loads this site's best checkpoint, if any, and returns its score; lower is better.
            save: saves the model as the best checkpoint, with this score.
            metric: the metric's name, and the sign that turns its value into a score.
            keeps: True if the program continues with the best weights, and False for the last ones.
            evaluate: returns the model's score at this site, for a mean of several checkpoints.
        """
        run = self.run
        self.end_pause()
        if isinstance(run, AloneRun):
            if keeps:
                load()
            if keeps and run.over:  # otherwise `leave` saves it
                run.save_again()
            return True
        assert is_site(run)
        run.engine.queries.merged.release()
        if not self._site.reach_end():
            if self.gradients.has_given_up:  # a restart gives this site the others' sound weights
                raise self.gradients.error()
            return False
        self._site.name_best_metric(metric)
        values = self._site.weights
        last = values.copy_on_host()
        score = load()
        self._site.offer_weights(math.inf if score is None else score)
        if (best := run.summary.get("best")) is not None:
            is_mean = len(best["workers"]) > 1  # which no site has evaluated
            save(evaluate() if is_mean and evaluate else float(best["score"]))
        if best is None or not keeps:
            values.restore(last)
        if best is None and score is not None and run.summary.get("came_late"):
            save(score)
        return True

    def share_last(self, call_hooks: Callable[[], bool]) -> None:
        """Call the Trainer's end-of-training hooks, and share any change that they make to weights.

        `call_hooks` returns whether the weights have changed. If so, the mean of the sites' weights
        becomes the run's final model, unless `share_best` has already chosen one.
        """
        run = self.run
        self.end_pause()
        if isinstance(run, AloneRun):
            if call_hooks():
                run.save_again()
            return
        assert is_site(run)
        has_result = self._site.reach_end()
        if call_hooks() and has_result:
            if not self._site.has_trained:  # this site has not trained, so undo the hooks' change
                self._site.weights.give()
            self._site.offer_weights(0.0 if self._site.has_trained else math.inf)

    def leave(self, error: BaseException | None = None, *, is_interrupted: bool = False) -> None:
        """Undo the adapter's changes to the Trainer, and leave the run.

        A Trainer that has stopped early is treated like a loop's `break`. With --rounds it may have
        stopped in order to resume later, so it leaves without finishing the round.
        """
        run = self.run
        self.end_pause()
        self.hooks.close()
        if not self.has_started:
            return
        is_early = False
        if error is None and is_site(run) and not run.over:
            is_early = is_interrupted or run.sites.has_given_rounds
            if is_early:
                run.leave()
        run.finish(error)
        self._training.close()
        if is_early:
            warnings.warn(
                f"the Trainer has stopped after {self.position}, and the run continues without "
                f"this worker; `run.end_early()` ends it for all",
                stacklevel=3,
            )


def _can_be_trained(parameter: Tensor) -> bool:
    return parameter.is_floating_point() and unusual_kind(parameter) is None


def _num_values(parameters: Iterable[Tensor]) -> int:
    """Return the size of parameters; one that DeepSpeed has sharded has no values of its own."""
    return sum(getattr(parameter, "ds_numel", parameter.numel()) for parameter in parameters)


class TrainerSchedule:
    """Works out the length of a Trainer's learning-rate schedule in a distributed run.

    A Trainer that counts epochs keeps the schedule that it would have without other sites.
    """

    def __init__(self, part: TrainerRun) -> None:
        self._part = part

    def steps(self, wanted: int, *, is_by_epochs: bool) -> int:
        """Return the steps of the Trainer's schedule: `wanted`, adjusted to any given --rounds."""
        run = self._part.run
        given = self._part.given_steps
        if given is None:
            return wanted
        rounds = math.ceil((wanted - self._part.first_step) / run.method.inner_steps)
        if rounds == run.num_rounds and run.tokens is None:
            return wanted
        return given if is_by_epochs else max(wanted, given)

    def check(self, last_step: int, *, is_constant: bool) -> None:
        """Raise `ConfigError` if a resumed learning-rate schedule would end before the run does.

        That can happen when a new run with --rounds starts from a Trainer's earlier checkpoint.
        """
        run = self._part.run
        step = self._part.resumed_step
        if not step or run.is_alone or step + run.num_steps <= last_step:
            return
        if run.steps_completed:  # the checkpoint is this run's after all
            self._part.first_step = max(0, last_step - run.num_steps)
        elif not is_constant:
            raise ConfigError(
                f"{self._part.resume_option}: the Trainer continues at step {step} of "
                f"{last_step}, and the run begins with all of its {run.num_steps} steps, so the "
                f"learning-rate schedule would end before it. To continue the schedule, give "
                f"`max_steps={step + run.num_steps}` or leave --rounds out; to begin a new one, "
                f"load the weights alone. A run continues by itself from `folder=`"
            )

    def is_fixed(self) -> bool:
        """Return True if the learning-rate schedule must keep its length in steps.

        That holds with --rounds or a token budget, after a Trainer's earlier checkpoint, and
        without other sites.
        """
        is_set = self._part.first_step or self._part.given_steps or self._part.run.tokens
        return bool(is_set or self._part.run.is_alone)

    def batches_alone(self) -> int | None:
        """Return the batches per epoch that this site would have without other sites.

        Returns None unless the sites divide one dataset.
        """
        loader = self._part.run.inputs.loader
        schedules = self._part.run.inputs.schedules
        if loader is None or not self._part.data.epoch_steps or not loader.site_data.is_shared:
            return None
        schedules.batches = loader.batches_alone()
        return schedules.batches

    def steps_alone(self) -> int | None:
        """Return the optimizer steps per epoch that this site would have without other sites.

        Returns None unless the sites divide one dataset.
        """
        loader = self._part.run.inputs.loader
        if loader is None:
            return None
        batches = self.batches_alone()
        if not batches:
            return None
        return math.ceil(batches / loader.program_accumulate) * loader.optimizer_steps

    def length_alone(self) -> AbstractContextManager[None]:
        """Return a context in which the prepared loader's `len` is that of the undivided loader."""
        return self._part.run.inputs.schedules.length_alone()

    def count_alone(self, schedulers: object) -> None:
        """Register schedulers that were sized for training without other sites.

        The run then advances them by the examples that all sites together have trained on.
        """
        self._part.run.inputs.schedules.count_alone(schedulers)
