"""The callback for Hugging Face's Trainer, and for Trainers that are built on it."""

import copy
import inspect
import math
import sys
from collections.abc import Callable, Mapping, Sized
from functools import cache, partial, wraps
from importlib import import_module
from typing import Any, NoReturn
from weakref import WeakSet

from torch import nn
from torch.utils.data import IterableDataset

from gossamer.core.private import check_versions
from gossamer.core.shell import needs_extra
from gossamer.errors import ConfigError, RunFailed
from gossamer.integrations.early_stopping import PooledMonitor, report_metrics
from gossamer.integrations.hooks import wrap, wrapped
from gossamer.integrations.hugging_face.batch import (
    count_whole_batch,
    has_offloaded_optimizer,
    is_clipped_by_deepspeed,
    set_arguments,
    train_on_trial,
)
from gossamer.integrations.hugging_face.best_checkpoint import (
    evaluate_merged_model,
    load_hugging_face_best_alone,
    share_hugging_face_best,
)
from gossamer.integrations.hugging_face.output_folder import hugging_face_files, read_state
from gossamer.integrations.hugging_face.rollouts import (
    follow_rollouts,
    has_rollouts,
    prepare_rollouts,
)
from gossamer.integrations.hugging_face.schedules import AnyEpochs, hook_engine, scheduler_hook
from gossamer.integrations.hugging_face.steps import StepFigures, StepFollower
from gossamer.program.loaders.coupling import TrainingPass
from gossamer.program.loaders.streams import length_of
from gossamer.program.run import Run
from gossamer.program.schedule.hyperparameters import values_in, warn_of_restored
from gossamer.program.schedule.run_length import LENGTHS_APART
from gossamer.program.trainer_data import shuffle_anew
from gossamer.program.trainer_run import MARK, TrainerRun

try:
    TrainerCallback: Any = import_module("transformers.trainer_callback").TrainerCallback
except ImportError:  # raised again when a `GossamerCallback` is made
    TrainerCallback = object


class GossamerCallback(TrainerCallback):  # type: ignore[misc]
    """Makes a Hugging Face Trainer a worker of a run, from the start of its training to the end.

    `max_steps` or `num_train_epochs` give the run's length, and the run divides the dataset over
    the sites. After a restart the model, the optimizer, the schedule, `global_step` and the data
    continue where the run is. The other workers wait during evaluations and checkpoints.
    Its evaluations are the run's held-out loss, and early stopping follows their pooled value.
    If `train()` fails or is interrupted, the worker leaves the run at once.

    Args:
        run: result of `gm.join`, not entered yet.
        pause_at_most: how long an evaluation, a checkpoint or a rollout may last; see `Run.busy`.
        shard: whether all sites have the same dataset; None: they compare some examples.
    """

    def __init__(
        self, run: Run, *, pause_at_most: float | str = "1h", shard: bool | None = None
    ) -> None:
        with needs_extra("hf", "GossamerCallback"):
            _hook_add_callback(import_module("transformers.trainer_callback").CallbackHandler)
        if not run.is_alone:
            check_versions("transformers", "accelerate")
        self._run = run
        self._part = TrainerRun(run, pause_at_most, shard, "resume_from_checkpoint")
        self._figures = StepFigures()
        self._followed = WeakSet[Any]()  # Trainers
        self._default_steps: int | None = None  # that stand in `max_steps` for none
        self._wanted: tuple[int, float | None] | None = None  # the program's last step and epochs
        self._own_values: dict[str, Any] = {}  # before the Trainer has loaded its checkpoint

    def on_init_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Follow the Trainer that was made with this callback."""
        self._follow(_calling_trainer())

    def _follow(self, trainer: Any) -> None:
        """Wrap the Trainer's `train`, which calls no callback while it plans, or when it raises."""
        if trainer in self._followed:
            return
        self._followed.add(trainer)
        args = trainer.args
        steps = self._part.given_steps if args.max_steps <= 0 else None
        if steps:
            args.max_steps = steps  # for a schedule that the program makes
            self._default_steps = steps
        wrap(trainer, "train", partial(self._train, trainer))
        wrap(trainer, "hyperparameter_search", refuse_search)

    def _train(self, trainer: Any, train: Callable[..., Any], *given: Any, **named: Any) -> Any:
        part = self._part
        args = trainer.args
        self._part.check_new(args.world_size, "make the TrainingArguments first")
        checkpoint = given[0] if given else named.get("resume_from_checkpoint")
        if checkpoint is True:
            utils = import_module("transformers.trainer_utils")
            checkpoint = utils.get_last_checkpoint(args.output_dir)
        saved = read_state(checkpoint) if checkpoint else None
        if saved:
            part.resume(saved["global_step"], saved.get("stateful_callbacks", {}).get(MARK))
        hooks: dict[str, Callable[..., Any]] = {
            "get_train_dataloader": partial(self._loader, trainer),
            "set_initial_training_values": self._plan,
            "create_scheduler": scheduler_hook(part, trainer),
            "_load_optimizer_and_scheduler": partial(self._load_optimizer, trainer),
        }
        if not self._run.is_alone:
            for name, hook in hooks.items():
                part.hooks.enter_context(wrapped(trainer, name, hook))
            begin = partial(self._begin_callbacks, trainer)
            part.hooks.enter_context(wrapped(trainer.callback_handler, "on_train_begin", begin))
            if trainer.is_deepspeed_enabled:
                hook_engine(part, trainer)
        try:
            result = train(*given, **named)
        except BaseException as error:  # an interrupt too: a notebook's process lives on
            part.leave(error)
            raise
        loss = getattr(result, "metrics", {}).get("train_loss")  # as `StepFollower` has corrected
        return result if loss is None else result._replace(training_loss=loss)

    def _begin_callbacks(self, trainer: Any, call: Callable[..., Any], *given: Any) -> Any:
        self._part.note_trainable(trainer.model)
        return call(*given)

    def _loader(self, trainer: Any, make: Callable[[], Any]) -> Any:
        part = self._part
        args = trainer.args
        plains = {}
        if part.has_started:
            return make()

        def note_plain(prepare: Callable[..., Any], plain: Any, *given: Any, **named: Any) -> Any:
            made = prepare(plain, *given, **named)
            plains[id(made)] = plain
            return made

        with wrapped(trainer.accelerator, "prepare_data_loader", note_plain):
            loader = make()
        ranks = getattr(trainer.accelerator, "parallelism_config", None)
        shares_batches = getattr(ranks, "non_data_parallel_size", 1) > 1
        obstacle = "several ranks read the same batch" if shares_batches else None
        plain = plains.get(id(loader), loader)
        by_epochs = args.max_steps <= 0 and not part.first_step
        part.data.division.is_offloaded |= has_offloaded_optimizer(trainer)
        if is_clipped_by_deepspeed(trainer):
            part.data.division.keep_enough_examples(args.train_batch_size * args.world_size)
        is_left_to_trainer = obstacle or part.data.is_ordered
        if has_rollouts(trainer) and not is_left_to_trainer:
            prepared = prepare_rollouts(part, trainer, plain)
        else:  # the run divides a stream over the ranks itself
            is_stream = isinstance(getattr(plain, "dataset", None), IterableDataset)
            given = plain if is_stream else loader
            if not obstacle:
                part.data.keep_equal_batches(loader)
            # Sizes that a Trainer has derived from its accumulation would no longer fit it.
            has_derived_sizes = hasattr(args, "generation_batch_size")
            prepared = part.data.prepare(
                given,
                args.gradient_accumulation_steps,
                obstacle,
                by_epochs=None if has_derived_sizes else by_epochs,
                training=TrainingPass(trainer.model, partial(train_on_trial, trainer)),
            )
            if prepared is not None:
                set_arguments(part, trainer, {"gradient_accumulation_steps": prepared.accumulate})
        if prepared is None:
            return loader
        part.hooks.callback(setattr, args, "ignore_data_skip", args.ignore_data_skip)
        args.ignore_data_skip = True  # the loader begins at the run's position
        return prepared

    def _plan(self, plan: Callable[..., Any], args: Any, loader: Any, *more: Any) -> Any:
        """Return the Trainer's plan with any number of epochs, as the run decides when it ends."""

        def planned(max_steps: int) -> Any:
            changed = copy.copy(args)
            changed.max_steps = max_steps
            return plan(changed, loader, *more)

        is_sized = length_of(loader) is not None
        is_by_epochs = is_sized and (args.max_steps <= 0 or args.max_steps == self._default_steps)
        values = planned(-1 if is_by_epochs else args.max_steps)
        wanted_epochs = args.num_train_epochs if is_by_epochs else None
        self._wanted = values[-1], wanted_epochs
        steps = self._part.schedule.steps(values[-1], is_by_epochs=is_by_epochs)
        for_steps = values if steps == values[-1] else planned(steps)
        _, _, *totals, _, _ = for_steps
        if not is_sized:  # a stream would begin again after `max_steps`
            values = planned(steps * LENGTHS_APART * self._run.num_workers)
        self._num_epochs = math.ceil(steps / values[1])
        return AnyEpochs(self._num_epochs), values[1], *totals, values[-2], steps

    def _load_optimizer(self, trainer: Any, load: Callable[..., None], checkpoint: Any) -> None:
        """Load the state from before the run; the run has any later one."""
        self._own_values = values_in([trainer.optimizer], trainer.lr_scheduler)
        if self._part.first_step:
            load(checkpoint)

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

        Raises `ConfigError` where this callback was added too late to divide the data, and where a
        checkpoint has left the schedule too few steps for a new run.
        """
        run = self._run
        part = self._part
        trainer = _calling_trainer()
        if part.has_started and args.auto_find_batch_size:
            if run.is_alone:
                return
            raise ConfigError(
                "auto_find_batch_size: the Trainer has run out of memory, and would begin again "
                "within the run; leave it out, and give a smaller `per_device_train_batch_size`"
            )
        if self._wanted is not None:
            state.num_train_epochs = self._num_epochs
        elif not run.is_alone:
            raise ConfigError(
                "the Trainer has planned its steps without this run: give the GossamerCallback to "
                "`Trainer(..., callbacks=[...])`, or to `add_callback` before `train`"
            )
        if part.first_step and not run.is_alone:
            wanted = self._own_values or {"optimizer.lr": args.learning_rate}
            warn_of_restored("resume_from_checkpoint", wanted, values_in([optimizer], lr_scheduler))
        compares = trainer.processing_class is not None
        collator = trainer.data_collator
        tokenizer = trainer.processing_class
        if not compares:
            tokenizer = getattr(collator, "tokenizer", None)
        length = self._wanted or (state.max_steps, None)
        callbacks = trainer.callback_handler.callbacks
        files = None if run.is_alone else hugging_face_files(args, state, callbacks)
        with part.all_trainable(optimizer):
            run.use(trainer.deepspeed or model, optimizer=optimizer, scheduler=lr_scheduler)
            part.start(*length, tokenizer=tokenizer, compares=compares, files=files)
        self._figures.listen(model, trainer, part.hooks)
        if run.is_alone:
            load_hugging_face_best_alone(part, trainer)
            return
        is_constant = args.lr_scheduler_type.startswith("constant")
        part.schedule.check(state.max_steps, is_constant=is_constant)
        if not part.data.is_ordered:
            is_in_place = part.step == state.global_step
            shuffle_anew(run, train_dataloader, 0 if is_in_place else run.steps_completed)
        StepFollower(part, trainer, self._figures)
        _share_decisions(part, trainer)
        share_hugging_face_best(part, trainer)
        if has_rollouts(trainer):
            follow_rollouts(part, trainer)
        else:
            count_whole_batch(part, trainer)
        if args.eval_on_start:
            part.announce("evaluation")

    def on_step_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """End the announced evaluation or checkpoint."""
        self._part.end_pause()

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Announce an evaluation or checkpoint; between sites `StepFollower` counts the step."""
        if self._run.is_alone:
            examples = args.train_batch_size * args.gradient_accumulation_steps
            self._part.count_step(
                self._figures.take_loss(), self._figures.take_tokens() or examples
            )
            control.should_training_stop |= self._run.over
        self._pause_for(control)

    def on_evaluate(
        self, args: Any, state: Any, control: Any, *, metrics: Mapping[str, Any], **others: Any
    ) -> None:
        """Do nothing, for subclasses that call it: metrics are reported before any callback."""

    def on_epoch_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Announce an evaluation or checkpoint between epochs, so that the others wait."""
        self._pause_for(control)

    def on_train_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Leave the run, with a warning if it is not over.

        Raises `RunFailed` if the Trainer has no epochs left for the rest of the run. After the
        error `gossamer launch` starts the program again.
        """
        run = self._run
        if run.is_alone and args.load_best_model_at_end:  # which the Trainer has loaded by now
            self._part.share_best(lambda: None, lambda _: None, (_monitored(args), 1), keeps=True)
        if run.over or run.is_alone or control.should_training_stop:
            self._part.leave()
            return
        error = RunFailed(
            f"the Trainer has run out of epochs after {self._part.position}; start it again"
        )
        self._part.leave(error)
        raise error

    def _pause_for(self, control: Any) -> None:
        """Announce the evaluation or checkpoint that the Trainer is going to do."""
        if control.should_evaluate:
            self._part.announce("evaluation")
        elif control.should_save:
            self._part.announce("saving a checkpoint")


@cache
def _hook_add_callback(handler_class: Any) -> None:
    """Let a `GossamerCallback` follow a Trainer that gets it by `add_callback`."""
    add = handler_class.add_callback

    @wraps(add)
    def add_and_follow(handler: Any, callback: Any) -> None:
        add(handler, callback)
        trainer = _innermost_trainer() if isinstance(callback, GossamerCallback) else None
        if getattr(trainer, "callback_handler", None) is handler:  # not yet in its constructor
            callback._follow(trainer)

    handler_class.add_callback = add_and_follow


def refuse_search(*given: Any, **named: Any) -> NoReturn:
    """Raise `ConfigError` in place of `Trainer.hyperparameter_search`."""
    raise ConfigError(
        "hyperparameter_search trains once for each trial, and a run is one training. Search "
        "with plain `python` and no GossamerCallback, and then launch one run with the best "
        "values; or launch each trial as a run of its own"
    )


def _calling_trainer() -> Any:
    """Return the Hugging Face Trainer that has called a callback, which is not given it."""
    trainer = _innermost_trainer()
    if trainer is None:
        raise ConfigError("GossamerCallback: only a `transformers.Trainer` can call it")
    return trainer


def _innermost_trainer() -> Any:
    """Return the Trainer whose method is the nearest on the stack; None if there is none."""
    kind = getattr(sys.modules.get("transformers.trainer"), "Trainer", ())
    frame = inspect.currentframe()
    while frame is not None:
        frame = frame.f_back
        if frame is not None and isinstance(frame.f_locals.get("self"), kind):
            return frame.f_locals["self"]
    return None


def _monitored(args: Any) -> str:
    return f"eval_{(args.metric_for_best_model or 'loss').removeprefix('eval_')}"


def _report_evaluation(part: TrainerRun, trainer: Any, metrics: Mapping[str, Any]) -> None:
    """Report the held-out metrics, which each rank has as means over the whole site."""
    key = _monitored(trainer.args)
    has_several = isinstance(trainer.eval_dataset, dict) and trainer.args.metric_for_best_model
    if has_several and key not in metrics:  # the monitored dataset stands for the site
        return
    data = getattr(trainer.callback_handler.eval_dataloader, "dataset", None)
    is_sized = isinstance(data, Sized) and not isinstance(data, IterableDataset)
    num_examples = len(data or ()) if is_sized else 1
    report_metrics(part, metrics, part.rank_share * num_examples, [key])


def _by_pooled(part: TrainerRun, args: Any) -> Callable[..., Any]:
    """Return the hook by which an `EarlyStoppingCallback` sees pooled values, and their best."""
    key = _monitored(args)
    choose = max if args.greater_is_better else min
    monitor = PooledMonitor(part, key, is_maximised=bool(args.greater_is_better))
    seen = list[float]()

    def on_evaluate(
        check: Callable[..., Any], args: Any, state: Any, control: Any, metrics: Any, **others: Any
    ) -> Any:
        values = monitor.take(metrics)
        if values is None:
            return check(args, state, control, metrics=metrics, **others)
        state = copy.copy(state)  # the Trainer's best is that of this site's checkpoints
        for value in values:
            state.best_metric = choose(seen, default=None)
            check(args, state, control, metrics={**metrics, key: value}, **others)
            seen.append(value)
        return control

    return on_evaluate


def _share_decisions(part: TrainerRun, trainer: Any) -> None:
    """Let early stopping of a Hugging Face Trainer end the run.

    A stop at another time than after an evaluation, as before a pre-emption, concerns one site.
    """
    run = part.run
    hooks = part.hooks

    def _on_evaluate(
        call: Callable[..., Any], args: Any, state: Any, control: Any, *given: Any, **named: Any
    ) -> Any:
        was_stopping = control.should_training_stop
        metrics = given[0] if given else named["metrics"]
        _report_evaluation(part, trainer, metrics)
        control = call(args, state, control, *given, **named)
        if control.should_training_stop and not was_stopping and not run.over:
            reason = f"early stopping by {args.metric_for_best_model or 'an evaluation'}"
            control.should_training_stop = part.end_early(reason)
        return control

    def evaluation_loop(loop: Callable[..., Any], *given: Any, **named: Any) -> Any:
        to_eval = getattr(trainer.optimizer, "eval", None)
        if callable(to_eval):
            to_eval()  # as the loop does: a schedule-free optimizer must move the site's weights
        with part.shared_model():
            return loop(*given, **named)

    hooks.enter_context(wrapped(trainer, "evaluation_loop", evaluation_loop))
    hooks.enter_context(wrapped(trainer.callback_handler, "on_evaluate", _on_evaluate))
    kind = import_module("transformers.trainer_callback").EarlyStoppingCallback
    for stopping in trainer.callback_handler.callbacks:
        if isinstance(stopping, kind):
            evaluate_merged_model(part, trainer)
            hooks.enter_context(wrapped(stopping, "on_evaluate", _by_pooled(part, trainer.args)))
