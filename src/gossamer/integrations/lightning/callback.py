"""The callback for Lightning's Trainer."""

import math
import signal
import sys
import warnings
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from functools import partial
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from gossamer.cluster.process.data.position import ENDLESS
from gossamer.core.private import check_versions
from gossamer.errors import ConfigError
from gossamer.integrations.early_stopping import PooledMonitor, report_metrics
from gossamer.integrations.hooks import tokens_of, wrapped
from gossamer.integrations.lightning.checkpoints import lightning_files, share_lightning_best
from gossamer.integrations.lightning.data import as_one_loader, train_on_trial
from gossamer.integrations.lightning.finetuning import Finetuning, finetuning_callbacks
from gossamer.integrations.lightning.schedules import setup_optimizers
from gossamer.integrations.lightning.steps import LoopFollower, set_global_step
from gossamer.integrations.lightning.weights import (
    averages_of,
    leave_after_last_hooks,
    skip_statistics_epoch,
    validate_shared_model,
)
from gossamer.program.loaders.coupling import TrainingPass
from gossamer.program.run import Run
from gossamer.program.schedule.hyperparameters import values_in, warn_of_restored
from gossamer.program.trainer_data import shuffle_anew
from gossamer.program.trainer_run import MARK, TrainerRun
from gossamer.program.trainer_site import is_site

_LIGHTNING = ("lightning.pytorch", "pytorch_lightning")


class LightningCallback:
    """Makes a Lightning Trainer a worker of a run, from the start of `fit` to its end.

    It is a `Callback` of `lightning.pytorch` or `pytorch_lightning`, whichever the program has
    imported. `max_steps` or `max_epochs` give the run's length, and the run divides the dataset
    over the sites. After a restart the module, its optimizers and schedulers, `global_step`, the
    epoch and the data continue where the run is. The others wait during validation and checkpoints.
    A logged `val_loss` is the run's held-out loss, and `EarlyStopping` follows pooled values.

    Args:
        run: result of `gm.join`, not entered yet.
        pause_at_most: how long a validation or a checkpoint may last; see `Run.busy`.
        shard: whether all sites have the same dataset; None: they compare some examples.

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

    def __init__(
        self, run: Run, *, pause_at_most: float | str = "1h", shard: bool | None = None
    ) -> None:
        if not run.is_alone:
            check_versions("lightning", "pytorch_lightning")
        self._run = run
        self._part = TrainerRun(run, pause_at_most, shard, "ckpt_path")
        self._follower: LoopFollower | None = None
        self._counts_batches = False  # as steps, whether or not an optimizer has stepped
        self._global_step = 0  # the Trainer's, at the last inner step
        self._losses: list[Tensor] = []  # of the batches since then
        self._num_samples: Tensor | int = 0
        self._num_validated = 0  # examples of the validation under way
        self._own_values: dict[str, Any] = {}

    def setup(self, trainer: Any, pl_module: nn.Module, stage: str) -> None:
        """Have the training loader prepared, as soon as the Trainer asks for it.

        Raises `ConfigError` where it trains with more processes than the run's site has.
        """
        run = self._run
        part = self._part
        if stage != "fit":
            return
        self._counts_batches = not pl_module.automatic_optimization and trainer.max_steps < 0
        if run.is_alone:
            return
        if not part.has_started:
            advice = "start them with torchrun, call `dist.init_process_group`"
            part.check_new(trainer.world_size, advice)

        def prepared(make: Callable[[], Any]) -> Any:
            loader = make()
            if part.has_started:
                return loader
            obstacle = _obstacle(trainer)
            if not obstacle:
                loader, obstacle = as_one_loader(part, trainer, loader)
            adds_sampler = trainer._data_connector._requires_distributed_sampler
            if isinstance(loader, DataLoader) and adds_sampler(loader):
                part.data.divide_over_ranks()
            elif not obstacle:
                part.data.keep_equal_batches(loader)
            return _prepared_with_accumulation(part, trainer, loader, obstacle)

        def with_optimizers(set_up: Callable[[Any], None], trainer: Any) -> None:
            setup_optimizers(part, set_up, trainer)
            part.note_trainable(pl_module, may_add_any=bool(finetuning_callbacks(trainer)))

        source = trainer.fit_loop._data_source
        part.hooks.enter_context(wrapped(source, "dataloader", prepared))
        part.hooks.enter_context(wrapped(trainer.strategy, "setup_optimizers", with_optimizers))

    def on_load_checkpoint(self, trainer: Any, pl_module: nn.Module, checkpoint: Any) -> None:
        """Keep the optimizers of a checkpoint from before the run; the run has any later ones."""
        if trainer.state.fn != "fit":
            return
        step = checkpoint.get("global_step", 0)
        if self._counts_batches:
            step = checkpoint["loops"]["fit_loop"]["epoch_loop.batch_progress"]["total"]["ready"]
        self._part.resume(step, checkpoint.get(MARK))
        if step and not self._part.first_step:
            checkpoint.update(optimizer_states=[], lr_schedulers=[])
            for callback in finetuning_callbacks(trainer):  # which would add its groups at once
                checkpoint.get("callbacks", {}).pop(callback.state_key, None)

    def on_fit_start(self, trainer: Any, pl_module: nn.Module) -> None:
        """Note the program's hyperparameters, before the Trainer loads its checkpoint's."""
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        self._own_values = values_in(trainer.optimizers, schedulers)

    def on_train_start(self, trainer: Any, pl_module: nn.Module) -> None:
        """Join, after the Trainer has moved the module and loaded its own checkpoint.

        Raises `ConfigError` without a length, and where a checkpoint has left the schedule too few
        steps for a new run.
        """
        run = self._run
        part = self._part
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        if part.first_step and not run.is_alone:
            loaded = values_in(trainer.optimizers, schedulers)
            warn_of_restored("ckpt_path", self._own_values, loaded)
        for average in averages_of(trainer):
            part.add_ema(average)
        leave_after_last_hooks(part, trainer)
        if not run.is_alone:
            skip_statistics_epoch(trainer)
            _release_sigterm(trainer)
        is_finetuned = finetuning_callbacks(trainer) and not run.is_alone
        finetuning = Finetuning(part, trainer) if is_finetuned else None
        part.run.inputs.adds_groups = finetuning
        last_step, epochs = self._length(trainer)
        tokenizer = getattr(pl_module, "tokenizer", None)
        with part.all_trainable(trainer.optimizers):
            run.use(pl_module, optimizer=trainer.optimizers, scheduler=schedulers)
            part.start(last_step, epochs, tokenizer=tokenizer, files=lightning_files(trainer))
        if finetuning is not None:
            finetuning.after_start()
        if not run.is_alone:
            part.schedule.check(last_step, is_constant=not schedulers or trainer.max_steps < 0)
            _share_decisions(part, trainer, partial(self._report, trainer))
            share_lightning_best(part, trainer)
            validate_shared_model(part, trainer)
            if part.data.is_ordered:
                self._follower = LoopFollower(part, trainer)
            elif not trainer.global_step and (run.steps_completed or run.worker):
                for loader in trainer.fit_loop._combined_loader.flattened:
                    shuffle_anew(run, loader, run.steps_completed)
                if run.steps_completed or trainer.num_training_batches < math.inf:
                    iter(trainer.fit_loop._data_fetcher)  # it has drawn an order already
        self._follow(trainer)

    def _length(self, trainer: Any) -> tuple[int, int | None]:
        """Return the Trainer's last step, and its epochs if they end it."""
        batches = trainer.num_training_batches
        epochs = trainer.max_epochs
        if epochs > 0 and batches < math.inf:
            steps = epochs * math.ceil(batches / trainer.accumulate_grad_batches)
            if not 0 <= trainer.max_steps < steps:
                return steps, epochs
        if trainer.max_steps > 0:
            return trainer.max_steps, None
        ends_by_itself = self._run.is_alone and epochs > 0
        given = ENDLESS if ends_by_itself else self._part.given_steps
        if given:
            return self._part.first_step + given, None
        raise ConfigError(
            "this Trainer names no length; give it `max_steps`, or `max_epochs` and a dataset "
            "with a length, or start the run with --rounds N"
        )

    def _follow(self, trainer: Any) -> None:
        """Give the Trainer the run's step, and let it end exactly when the run does."""
        run = self._run
        loop = trainer.fit_loop
        if run.is_alone:
            trainer.should_stop |= run.over and run.steps_completed < run.num_steps
        else:
            set_global_step(trainer, self._part.step)
            if run.over:
                trainer.should_stop = True  # which `min_steps` and `min_epochs` overrule
                loop.epoch_loop.max_steps = trainer.global_step
            elif 0 <= trainer.max_steps <= trainer.global_step:
                left = self._part.last_step - self._part.step
                loop.epoch_loop.max_steps = trainer.global_step + left
        self._global_step = trainer.global_step

    def on_train_epoch_end(self, trainer: Any, pl_module: nn.Module) -> None:
        """Add an epoch if the run outlasts the last one, by --rounds or after a rollback."""
        loop = trainer.fit_loop
        done = loop.epoch_progress.current.processed
        if not (self._run.over or self._run.is_alone) and 0 <= loop.max_epochs <= done:
            loop.max_epochs = done + 1

    def on_train_batch_start(
        self, trainer: Any, pl_module: nn.Module, batch: Any, batch_idx: int
    ) -> None:
        """End the announced validation or checkpoint."""
        self._part.end_pause()
        if self._follower is not None:
            self._follower.begin_batch()

    def on_train_batch_end(
        self, trainer: Any, pl_module: nn.Module, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Count the step, unless gradients accumulate; at a round's end, wait for the others."""
        self._part.end_pause()
        tokens = tokens_of(batch)  # some methods weight workers by the count
        self._num_samples += (_batch_size(batch) or 1) if tokens is None else tokens
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, Tensor):  # Lightning has divided it
            self._losses.append(loss.detach().float().mean() * trainer.accumulate_grad_batches)
        if trainer.global_step == self._global_step and not self._counts_batches:
            return
        mean = torch.stack(self._losses).mean() if self._losses else None
        num_samples = self._num_samples
        self._losses = []
        self._num_samples = 0
        if self._follower is None:
            self._part.count_step(mean, num_samples)
        else:
            self._follower.count_step(mean, num_samples, pl_module, outputs, batch, batch_idx)
        self._follow(trainer)

    def on_validation_start(self, trainer: Any, pl_module: nn.Module) -> None:
        """Announce the validation, so that the others wait."""
        self._part.announce("validation")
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
        """Report the validation metrics that the module has logged."""
        if not self._run.is_alone:
            self._report(trainer)

    def _report(self, trainer: Any) -> None:
        monitors = [stopping.monitor for stopping in trainer.early_stopping_callbacks]
        report_metrics(self._part, trainer.callback_metrics, self._num_validated or 1, monitors)

    def on_save_checkpoint(self, trainer: Any, pl_module: nn.Module, checkpoint: Any) -> None:
        """Announce the Trainer's checkpoint, so that the others wait."""
        self._part.announce("saving a checkpoint")
        if self._part.has_started and is_site(self._run):
            checkpoint[MARK] = self._part.mark()
            self._run.note_trainer_save()

    def on_train_end(self, trainer: Any, pl_module: nn.Module) -> None:
        """Leave a run that is not over, with a warning; one that is waits for the other hooks."""
        if not self._run.over:
            self._part.leave()

    def on_exception(self, trainer: Any, pl_module: nn.Module, exception: BaseException) -> None:
        """Leave the run at once, so that the others do not wait for this worker."""
        # Python prints nothing for Lightning's exit on SIGTERM, so `leave` has to warn.
        is_silent = isinstance(exception, SystemExit) and not self._run.is_alone
        self._part.leave(None if is_silent else exception, is_interrupted=True)

    def teardown(self, trainer: Any, pl_module: nn.Module, stage: str) -> None:
        """Warn if `fit` has ended before it began to train."""
        if stage == "fit" and not self._part.has_started:
            self._part.leave()
            warnings.warn(
                "the Trainer had nothing to train, and has not joined the run: it has no batches, "
                "or its `ckpt_path` has reached `max_steps` or `max_epochs`",
                stacklevel=2,
            )


def _release_sigterm(trainer: Any) -> None:
    """Remove Lightning's handler, which would end `fit` before the site has saved.

    The run then handles the signal, unless the program has a handler of its own.
    """
    connector = trainer._signal_connector
    if connector._original_handlers.get(signal.SIGTERM) == signal.SIG_DFL:
        connector._register_signal(signal.SIGTERM, signal.SIG_DFL)


def _prepared_with_accumulation(
    part: TrainerRun, trainer: Any, loader: object, obstacle: str | None
) -> object:
    """Return the loader in the run's order, and give the Trainer the accumulation of its site."""
    accumulate = trainer.accumulate_grad_batches
    by_epochs = trainer.max_steps < 0 and not part.first_step
    offload = getattr(trainer.strategy, "cpu_offload", None)  # of FSDP
    part.data.division.is_offloaded |= bool(getattr(offload, "offload_params", False))
    training = TrainingPass(trainer.lightning_module, partial(train_on_trial, trainer))
    prepared = part.data.prepare(
        loader, accumulate, obstacle, by_epochs=by_epochs, training=training
    )
    if prepared is None:
        return loader
    part.hooks.callback(setattr, trainer, "accumulate_grad_batches", accumulate)
    trainer.accumulate_grad_batches = prepared.accumulate
    return prepared


def _obstacle(trainer: Any) -> str | None:
    """Return the setting by which a Trainer's steps are no fixed parts of one loader's epochs."""
    is_manual = not trainer.lightning_module.automatic_optimization
    ranks = (trainer.distributed_sampler_kwargs or {}).get("num_replicas", trainer.world_size)
    found = {
        "`overfit_batches` is set": trainer.overfit_batches > 0,
        "the loader is reloaded": trainer.reload_dataloaders_every_n_epochs,
        "`max_steps` counts a manual optimization": is_manual and trainer.max_steps >= 0,
        "the accumulation has a schedule": any(
            hasattr(callback, "get_accumulate_grad_batches") for callback in trainer.callbacks
        ),
        "several ranks read the same batch": ranks < trainer.world_size,
    }
    return next((text for text, applies in found.items() if applies), None)


def _share_decisions(part: TrainerRun, trainer: Any, report: Callable[[], None]) -> None:
    """Let Lightning's `EarlyStopping` end the run."""

    def judge(value: float, criteria: Callable[[Tensor], Any], local_metric: Tensor) -> Any:
        return criteria(local_metric.float().new_tensor(value))

    def check(stopping: Any, pooled: PooledMonitor, hook: Callable[..., None], _: Any) -> None:
        was_stopping = trainer.should_stop
        metrics = trainer.callback_metrics
        report()  # `EarlyStopping` may be the earlier callback, or work without a validation
        local_metric = metrics.get(stopping.monitor, 0)
        is_broken = trainer.strategy.reduce_boolean_decision(
            not math.isfinite(local_metric), all=False
        )
        values = None if is_broken else pooled.take(metrics)
        if values is None:
            hook(trainer)
        else:
            for value in values:
                with wrapped(stopping, "_evaluate_stopping_criteria", partial(judge, value)):
                    hook(trainer)
        is_new = trainer.should_stop and not was_stopping and not part.run.over
        # A stop for NaN is no success: that worker leaves.
        if is_new and not is_broken:
            trainer.should_stop = False
            if trainer.fit_loop._can_stop_early:  # by `min_steps` and `min_epochs`
                trainer.should_stop = part.end_early(f"early stopping by {stopping.monitor}")

    for stopping in trainer.early_stopping_callbacks:
        part.decides = True
        pooled = PooledMonitor(part, stopping.monitor, is_maximised=stopping.mode == "max")
        around = partial(check, stopping, pooled)
        part.hooks.enter_context(wrapped(stopping, "_run_early_stopping_check", around))


def _batch_size(batch: Any) -> int:
    """Return the length of the first tensor in a batch; 0 if it has none."""
    if isinstance(batch, Tensor):
        return len(batch) if batch.ndim else 0
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    elif is_dataclass(batch):
        batch = [getattr(batch, field.name) for field in fields(batch)]
    return next(filter(None, map(_batch_size, batch)), 0) if isinstance(batch, list | tuple) else 0
