"""`gm.join` in training loops of other libraries.

Hugging Face's Trainer needs a callback:

    run = gm.join("10.0.0.1:7700", model=model)
    mine = data.shard(run.num_workers, run.worker)  # before the Trainer makes its sampler
    Trainer(model, args, train_dataset=mine, callbacks=[GossamerCallback(run)]).train()

So does Lightning's:

    Trainer(max_steps=run.num_steps, callbacks=[LightningCallback(run)]).fit(model, loader)

Neither callback needs the other's library.

Accelerate and Lightning Fabric need no callback: pass the results of `accelerator.prepare` or
`fabric.setup` to `gm.join` or `run.use`.
"""

from __future__ import annotations

import copy
import inspect
import sys
import warnings
from collections.abc import Mapping, Sized
from contextlib import ExitStack
from dataclasses import fields, is_dataclass
from functools import wraps
from importlib import import_module
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.utils.data import DistributedSampler, IterableDataset

from gossamer.cluster.join.hyperparameters import values_in, warn_of_restored
from gossamer.cluster.join.run import Run
from gossamer.cluster.join.run_length import LENGTHS_APART
from gossamer.cluster.join.trainer_hooks import (
    StepFigures,
    share_decisions,
    share_lightning_decisions,
    tokens_of,
    validation_loss,
)
from gossamer.errors import ConfigError, RunFailed
from gossamer.notices import notify
from gossamer.utils.shell import needs_extra

try:
    TrainerCallback: Any = import_module("transformers.trainer_callback").TrainerCallback
except ImportError:  # raised again when a `GossamerCallback` is made
    TrainerCallback = object

_LIGHTNING = ("lightning.pytorch", "pytorch_lightning")


class GossamerCallback(TrainerCallback):  # type: ignore[misc]
    """Makes a Hugging Face Trainer a worker of a run, from the start of its training to the end.

    The run's state has the Trainer's model, optimizer and learning-rate schedule, however they were
    made. Training lasts as long as the run: `max_steps` is `run.num_steps` unless it was given, and
    the Trainer stops with the run, after any number of steps if `train.tokens` ends the run.
    The other workers wait during evaluations and while the Trainer saves checkpoints.
    A worker that joins later or returns shuffles its data in another order.
    Its evaluations are the run's held-out loss, and early stopping ends the run for all.
    If `train()` fails or is interrupted, the worker leaves the run at once.

    Args:
        run: result of `gm.join`, not entered yet.
        pause_at_most: how long an evaluation or a checkpoint may last; see `Run.busy`.
    """

    def __init__(self, run: Run, *, pause_at_most: float | str = "1h") -> None:
        with needs_extra("hf", "GossamerCallback"):
            import_module("transformers.trainer_callback")
        self._run = run
        self._pause_at_most = pause_at_most
        self._pause = ExitStack()  # the announced work, until the next step
        self._figures = StepFigures()
        self._hooks = ExitStack()  # in the Trainer and its model
        self._has_started = False
        self._lasts_as_the_run = False
        self._has_open_end = False  # the Trainer's epochs are not limited
        self._own_values: dict[str, Any] = {}  # before the Trainer has loaded its checkpoint

    def on_init_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Let the Trainer's schedule span the run, and a failure of its `train` end this worker."""
        if args.max_steps <= 0:
            args.max_steps = self._run.num_steps
        if (trainer := _calling_trainer()) is not None:
            self._leave_if_train_fails(trainer)
            self._note_values_before_loading(trainer)
            if self._run.tokens is not None:
                _plan_open_end(trainer, self._run.num_workers)
                self._has_open_end = True

    def _note_values_before_loading(self, trainer: Any) -> None:
        """Wrap the loading of a checkpoint, as no callback sees the optimizer before it."""
        if (load := getattr(trainer, "_load_optimizer_and_scheduler", None)) is None:
            return

        @wraps(load)
        def note_and_load(*given: Any, **named: Any) -> Any:
            self._own_values = values_in([trainer.optimizer], trainer.lr_scheduler)
            return load(*given, **named)

        trainer._load_optimizer_and_scheduler = note_and_load

    def _leave_if_train_fails(self, trainer: Any) -> None:
        """Wrap the Trainer's `train`, which calls no callback when it raises."""
        train = trainer.train

        @wraps(train)
        def train_or_leave(*given: Any, **named: Any) -> Any:
            try:
                return train(*given, **named)
            except BaseException as error:  # an interrupt too: a notebook's process lives on
                if self._has_started:
                    self._leave(error)
                raise

        trainer.train = train_or_leave

    def on_train_begin(
        self,
        args: Any,
        state: Any,
        control: Any,
        *,
        model: nn.Module,
        optimizer: Any,
        lr_scheduler: Any,
        train_dataloader: Any = None,
        **others: Any,
    ) -> None:
        """Join, after the Trainer has moved and wrapped the model.

        Raises `ConfigError` where it trains with more processes than the run's site has, where
        this callback was added too late to set the number of steps, and where a checkpoint has
        left the schedule too few steps for a new run.
        """
        if self._has_started and args.auto_find_batch_size:
            raise ConfigError(
                "auto_find_batch_size: the Trainer has run out of memory, and would begin again "
                "within the run; leave it out, and give a smaller `per_device_train_batch_size`"
            )
        if self._run.tokens is not None and not self._has_open_end:
            raise ConfigError(
                "train.tokens ends this run, and the Trainer has planned a fixed number of steps: "
                "give the GossamerCallback to `Trainer(..., callbacks=[...])` instead of adding it "
                "later"
            )
        if args.max_steps <= 0:
            raise ConfigError(
                "the Trainer has planned its steps without this run: give the GossamerCallback to "
                "`Trainer(..., callbacks=[...])` instead of adding it later, or give "
                "`max_steps=run.num_steps` to the TrainingArguments"
            )
        if args.world_size > self._run._site.size:
            raise ConfigError(
                f"{args.world_size} processes train this model together, and are one worker: make "
                f"the TrainingArguments first, and give `gm.join(..., site=dist.group.WORLD)`"
            )
        if state.global_step:  # a callback that was added late knows only the arguments
            own = self._own_values or {"optimizer.lr": args.learning_rate}
            warn_of_restored("resume_from_checkpoint", own, values_in([optimizer], lr_scheduler))
        self._run.use(model, optimizer=optimizer, scheduler=lr_scheduler)
        self._run._own.tokenizer = others.get("processing_class", others.get("tokenizer"))
        self._run.start()
        self._has_started = True
        if state.global_step and not args.lr_scheduler_type.startswith("constant"):
            _check_resumed(self._run, "resume_from_checkpoint", state.global_step, args.max_steps)
        self._lasts_as_the_run = _lasts_as(self._run, args.max_steps)
        self._follow_run(state, control)
        is_in_place = self._run.steps_completed in (0, state.global_step)
        if not is_in_place and not self._run._state.has_position_of(train_dataloader):
            _shuffle_anew(train_dataloader, self._run.steps_completed)
        trainer = _calling_trainer()
        self._figures.listen(model, trainer, self._hooks)
        if trainer is not None:
            share_decisions(self._run, trainer, self._hooks)
        if args.eval_on_start:
            self._announce("evaluation")

    def on_step_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """End the announced evaluation or checkpoint."""
        self._pause.close()

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Count the step; at the end of a round, wait for the others."""
        num_samples = self._figures.take_tokens()
        if num_samples is None:
            num_samples = args.train_batch_size * args.gradient_accumulation_steps
        if self._run.step(self._figures.take_loss(), num_samples=num_samples):
            self._follow_run(state, control)
            self._pause_for(control)
            return
        if self._lasts_as_the_run and state.global_step < state.max_steps:
            state.max_steps = state.global_step  # for its last evaluation and checkpoint
            flow = import_module("transformers.trainer_callback").DefaultFlowCallback()
            flow.on_step_end(args, state, control)
        control.should_training_stop = True

    def on_evaluate(
        self, args: Any, state: Any, control: Any, *, metrics: Mapping[str, Any], **others: Any
    ) -> None:
        """Report the held-out loss, which each rank has as the mean over the whole site."""
        if self._has_started and (loss := validation_loss(metrics, ("eval",))) is not None:
            data = getattr(others.get("eval_dataloader"), "dataset", None)
            is_sized = isinstance(data, Sized) and not isinstance(data, IterableDataset)
            share = self._run._own.ranks_per_batch / self._run._site.size
            count = share * (len(data or ()) if is_sized else 1)
            self._run._note_held_out(loss * count, count)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Announce an evaluation or checkpoint between epochs, so that the others wait."""
        self._pause_for(control)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Leave the run, with a warning if it is not over.

        Raises `RunFailed` if the Trainer has no epochs left for the rest of the run. It plans them
        before its first step, and needs more if the run has gone back to a checkpoint. After the
        error `gossamer launch` starts the program again.
        """
        is_over = self._run.over
        run = self._run
        self._leave()
        if is_over:
            return
        ended = (
            f"the Trainer has ended after {state.global_step} steps, when this worker had done "
            f"{run.steps_completed} of the run's {run.num_steps}{_of_tokens(run)}"
        )
        if not self._lasts_as_the_run:
            ended += "; leave out `max_steps`, or pass `max_steps=run.num_steps`"
        elif not control.should_training_stop:
            raise RunFailed(
                f"{ended}: the run has gone back to a checkpoint, and the Trainer had planned too "
                f"few epochs for that. Start this program again, without "
                f"`resume_from_checkpoint`, to do the remaining steps"
            )
        warnings.warn(f"{ended}. The run continues without this worker", stacklevel=2)

    def _follow_run(self, state: Any, control: Any) -> None:
        """Plan as many steps as the run has left: it may have continued from a donor or checkpoint.

        The Trainer can do more steps than it had planned until its last planned epoch ends.
        """
        left = self._run.num_steps - self._run.steps_completed
        if self._has_open_end:  # the Trainer would evaluate and save after a step that seems last
            left = max(2, left)
        last = state.global_step + left
        if self._lasts_as_the_run and state.max_steps != last:
            state.max_steps = last
            control.should_training_stop = False

    def _pause_for(self, control: Any) -> None:
        """Announce the evaluation or checkpoint that the Trainer is going to do."""
        if control.should_evaluate or control.should_save:
            self._announce("evaluation" if control.should_evaluate else "saving a checkpoint")

    def _announce(self, work: str) -> None:
        """Announce to the others work that lasts until the next step."""
        if not self._run.over:
            self._pause.enter_context(self._run.busy(work, at_most=self._pause_at_most))

    def _leave(self, error: BaseException | None = None) -> None:
        self._pause.close()
        self._hooks.close()
        if error is None:
            self._run._leave()
        else:
            self._run.finish(error)


class LightningCallback:
    """Makes a Lightning Trainer a worker of a run, from the start of `fit` to its end.

    It is a `Callback` of `lightning.pytorch` or `pytorch_lightning`, whichever the program has
    imported. The run's state has the module, its optimizers and their schedulers. Each batch after
    which an optimizer has stepped is an inner step. Give the Trainer `max_steps=run.num_steps`; it
    stops with the run. The other workers wait during validation and while the Trainer saves
    checkpoints. A worker that joins later or returns shuffles its data in another order.
    A logged `val_loss` is the run's held-out loss, and `EarlyStopping` ends the run for all.

    Args:
        run: result of `gm.join`, not entered yet.
        pause_at_most: how long a validation or a checkpoint may last; see `Run.busy`.

    Raises `ConfigError` if the program has not imported Lightning.
    """

    def __new__(cls, *_: Any, **__: Any) -> Self:
        # The two packages have a `Callback` each, and a Trainer accepts only its own.
        bases = [sys.modules[name].Callback for name in _LIGHTNING if sys.modules.get(name)]
        if not bases:
            raise ConfigError(
                "LightningCallback: import `lightning` or `pytorch_lightning` before you make it"
            )
        return object.__new__(type(cls.__name__, (cls, *bases), {}))

    def __init__(self, run: Run, *, pause_at_most: float | str = "1h") -> None:
        self._run = run
        self._pause_at_most = pause_at_most
        self._pause = ExitStack()  # the announced work, until the next batch
        self._has_started = False
        self._lasts_as_the_run = False
        self._global_step = 0  # the Trainer's, at the last inner step
        self._losses: list[Tensor] = []  # of the batches since then
        self._num_samples = 0
        self._num_validated = 0  # examples of the validation under way
        self._hooks = ExitStack()  # in the Trainer's other callbacks
        self._own_values: dict[str, Any] = {}

    def on_fit_start(self, trainer: Any, pl_module: nn.Module) -> None:
        """Note the program's hyperparameters, before the Trainer loads its checkpoint's."""
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        self._own_values = values_in(trainer.optimizers, schedulers)

    def on_train_start(self, trainer: Any, pl_module: nn.Module) -> None:
        """Join, after the Trainer has moved the module and loaded its own checkpoint.

        Raises `ConfigError` where it trains with more processes than the run's site has, and where
        a checkpoint has left the schedule too few steps for a new run.
        """
        run = self._run
        if trainer.world_size > run._site.size:
            raise ConfigError(
                f"{trainer.world_size} processes train this model together, and are one worker: "
                f"start them with torchrun, call `dist.init_process_group`, and give "
                f"`gm.join(..., site=dist.group.WORLD)`"
            )
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        if trainer.global_step:
            loaded = values_in(trainer.optimizers, schedulers)
            warn_of_restored("ckpt_path", self._own_values, loaded)
        run.use(pl_module, optimizer=trainer.optimizers, scheduler=schedulers)
        run.start()
        self._has_started = True
        if trainer.global_step and schedulers and trainer.max_steps > 0:
            _check_resumed(run, "ckpt_path", trainer.global_step, trainer.max_steps)
        share_lightning_decisions(run, trainer, self._hooks)
        self._lasts_as_the_run = _lasts_as(run, trainer.max_steps)
        self._global_step = trainer.global_step
        if run.over:
            self._stop(trainer)
        elif run.steps_completed and not trainer.global_step:  # else Lightning has resumed the data
            for loader in trainer.fit_loop._combined_loader.flattened:
                if run._state.has_position_of(loader):
                    continue
                _shuffle_anew(loader, run.steps_completed)
                if isinstance(getattr(loader, "sampler", None), DistributedSampler):
                    loader.sampler.seed += run.steps_completed
            iter(trainer.fit_loop._data_fetcher)  # it has drawn the first epoch's order already

    def on_train_batch_start(
        self, trainer: Any, pl_module: nn.Module, batch: Any, batch_idx: int
    ) -> None:
        """End the announced validation or checkpoint."""
        self._pause.close()

    def on_train_batch_end(
        self, trainer: Any, pl_module: nn.Module, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Count the step, unless gradients accumulate; at a round's end, wait for the others."""
        self._pause.close()
        tokens = tokens_of(batch)  # some methods weight workers by the count
        self._num_samples += (_batch_size(batch) or 1) if tokens is None else int(tokens)
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, Tensor):  # Lightning has divided it
            self._losses.append(loss.detach().float().mean() * trainer.accumulate_grad_batches)
        if trainer.global_step == self._global_step:
            return
        self._global_step = trainer.global_step
        mean = torch.stack(self._losses).mean() if self._losses else None
        num_samples = self._num_samples
        self._losses = []
        self._num_samples = 0
        if not self._run.step(mean, num_samples=num_samples):
            self._stop(trainer)
        elif self._lasts_as_the_run and trainer.global_step >= trainer.max_steps:
            # Tokens end the run, it has gone back, or the Trainer counts several optimizers.
            left = self._run.num_steps - self._run.steps_completed
            trainer.fit_loop.epoch_loop.max_steps = trainer.global_step + max(1, left)

    def on_validation_start(self, trainer: Any, pl_module: nn.Module) -> None:
        """Announce the validation, so that the others wait."""
        self._announce("validation")
        self._num_validated = 0

    def on_validation_batch_start(
        self,
        trainer: Any,
        pl_module: nn.Module,
        batch: Any,
        batch_idx: int,
        dataloader_idx: int = 0,
    ) -> None:
        """Count the examples of the first validation set."""
        if not dataloader_idx:
            self._num_validated += _batch_size(batch) or 1

    def on_validation_end(self, trainer: Any, pl_module: nn.Module) -> None:
        """Report the validation loss that the module has logged."""
        loss = validation_loss(trainer.callback_metrics, ("val", "eval", "loss/val"))
        count = 0 if loss is None else self._num_validated  # other ranks may have logged one
        self._run._note_held_out((loss or 0.0) * count, count)

    def on_save_checkpoint(self, trainer: Any, pl_module: nn.Module, checkpoint: Any) -> None:
        """Announce the Trainer's checkpoint, so that the others wait."""
        self._announce("saving a checkpoint")

    def on_train_end(self, trainer: Any, pl_module: nn.Module) -> None:
        """Leave the run, with a warning if it is not over."""
        run = self._run
        is_over = run.over
        self._pause.close()
        self._hooks.close()
        run._leave()
        if not is_over:
            advice = "; give it `max_steps=run.num_steps` and no `max_epochs`"
            warnings.warn(
                f"the Trainer has ended when this worker had done {run.steps_completed} of the "
                f"run's {run.num_steps} steps{_of_tokens(run)}"
                f"{'' if trainer.should_stop else advice}. The run continues without this worker",
                stacklevel=2,
            )

    def on_exception(self, trainer: Any, pl_module: nn.Module, exception: BaseException) -> None:
        """Leave the run at once, so that the others do not wait for this worker."""
        self._pause.close()
        self._hooks.close()
        if self._has_started:
            # Python prints nothing for Lightning's exit on SIGTERM, so `finish` has to warn.
            self._run.finish(None if isinstance(exception, SystemExit) else exception)

    def teardown(self, trainer: Any, pl_module: nn.Module, stage: str) -> None:
        """Warn if `fit` has ended before it began to train."""
        if stage == "fit" and not self._has_started:
            warnings.warn(
                "the Trainer had nothing to train, and has not joined the run: it has no batches, "
                "or its `ckpt_path` has reached `max_steps` or `max_epochs`",
                stacklevel=2,
            )

    def _stop(self, trainer: Any) -> None:
        trainer.should_stop = True
        # `min_steps` and `min_epochs` overrule `should_stop`, but not this.
        trainer.fit_loop.epoch_loop.max_steps = trainer.global_step

    def _announce(self, work: str) -> None:
        """Announce to the others work that lasts until the next batch."""
        if self._has_started and not self._run.over:
            self._pause.close()
            self._pause.enter_context(self._run.busy(work, at_most=self._pause_at_most))


def _calling_trainer() -> Any:
    """Return the Hugging Face Trainer that has called a callback, which is not given it."""
    kind = getattr(sys.modules.get("transformers.trainer"), "Trainer", ())
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        if isinstance(frame.f_locals.get("self"), kind):
            return frame.f_locals["self"]
    return None


def _of_tokens(run: Run) -> str:
    """Return what a message adds to a count of steps if tokens end the run."""
    return "" if run.tokens is None else f", at {run._position()}"


def _lasts_as(run: Run, max_steps: int) -> bool:
    """Return whether a Trainer's `max_steps` stands for the whole run."""
    is_planned = max_steps in (run.num_steps, run._planned_steps)
    return is_planned or (run.tokens is not None and max_steps > run.num_steps)


def _plan_open_end(trainer: Any, num_workers: int) -> None:
    """Let a Hugging Face Trainer go on beyond `max_steps`, which stays its schedule's length."""
    plan = trainer.set_initial_training_values

    @wraps(plan)
    def open_ended(args: Any, *given: Any, **named: Any) -> tuple[Any, ...]:
        # A stream without a length begins again after `max_steps`, and would repeat its data.
        longer = copy.copy(args)
        longer.max_steps *= LENGTHS_APART * num_workers
        _, steps_per_epoch, *_, batches_per_epoch, _ = plan(longer, *given, **named)
        _, _, *totals, _, max_steps = plan(args, *given, **named)
        return sys.maxsize, steps_per_epoch, *totals, batches_per_epoch, max_steps

    trainer.set_initial_training_values = open_ended


def _check_resumed(run: Run, option: str, step: int, max_steps: int) -> None:
    """Leave with a `ConfigError` if a Trainer's resumed schedule ends before a new run does.

    A run that has done steps gives its own schedule to the Trainer.
    """
    if run.steps_completed or step + run.num_steps <= max_steps:
        return
    error = ConfigError(
        f"{option}: the Trainer continues at step {step} of {max_steps}, and the run begins with "
        f"all of its {run.num_steps} steps, so the learning-rate schedule would end before it. To "
        f"continue the schedule, give `max_steps={step + run.num_steps}` or the run fewer rounds; "
        f"to begin a new one, load the weights alone. A run continues by itself from `folder=`"
    )
    run.finish(error)
    raise error


def _batch_size(batch: Any) -> int:
    """Return the length of the first tensor in a batch; 0 if it has none."""
    if isinstance(batch, Tensor):
        return len(batch) if batch.ndim else 0
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    elif is_dataclass(batch):
        batch = [getattr(batch, field.name) for field in fields(batch)]
    return next(filter(None, map(_batch_size, batch)), 0) if isinstance(batch, list | tuple) else 0


def _shuffle_anew(loader: Any, steps_completed: int) -> None:
    """Change the order of the data of a worker that does not begin at the run's first step.

    The Trainer would begin with the batches that it began with before.
    """
    torch.manual_seed(torch.initial_seed() + steps_completed)  # for samplers of other kinds
    sampler: Any = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    if hasattr(sampler, "initial_seed"):  # of accelerate, which adds the epoch to it
        sampler.initial_seed += steps_completed
    elif isinstance(getattr(loader, "dataset", None), IterableDataset):
        notify(
            "data_begins_anew",
            f"this worker resumes at step {steps_completed}, and its stream of data begins anew: "
            f"if it has trained before, it does so on the same data again. Keep its position "
            f'with `gm.join(..., state={{"data": stream}})`',
        )
