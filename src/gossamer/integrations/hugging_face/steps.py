"""Passes steps between a Hugging Face Trainer and its run.

`StepFigures` collects a step's loss and tokens, which the Trainer does not tell its callbacks.
`StepFollower` keeps the Trainer's step, epoch and logs at the run's position.
"""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.core.private import set_private
from gossamer.errors import ConfigError
from gossamer.integrations.hooks import tokens_of, wrapped
from gossamer.integrations.hugging_face.output_folder import OutputFolder
from gossamer.program.trainer_run import MARK, TrainerRun


class StepFigures:
    """Collects the losses and tokens of the batches of one step of a Hugging Face Trainer."""

    def __init__(self) -> None:
        self._losses: list[Tensor] = []
        self._tokens: list[Tensor | int] = []

    def listen(self, model: nn.Module, trainer: Any, hooks: ExitStack) -> None:
        """Collect until `hooks` is closed; without a Trainer, tokens only."""
        # A compiled model would otherwise compile this anew for each batch of a step.
        hook = torch.compiler.disable(self._on_forward)  # type: ignore[no-untyped-call]
        hooks.enter_context(model.register_forward_hook(hook, with_kwargs=True))
        if trainer is not None:  # not the model's own loss: `compute_loss` may train another
            hooks.enter_context(wrapped(trainer, "training_step", self._training_step))

    def _on_forward(
        self, model: nn.Module, inputs: Any, named: Mapping[str, Any], output: Any
    ) -> None:
        if model.training and (tokens := tokens_of(named)) is not None:
            self._tokens.append(tokens)

    def _training_step(self, step: Callable[..., Tensor], *given: Any, **named: Any) -> Tensor:
        loss = step(*given, **named)
        self._losses.append(loss.detach())
        return loss

    def take_tokens(self) -> Tensor | int | None:
        """Return the tokens of the step; None if the model was given no `input_ids`."""
        tokens, self._tokens = self._tokens, []
        # `DataParallel` calls the model, and so the hook, on each of its GPUs.
        device = next((count.device for count in tokens if isinstance(count, Tensor)), None)
        tokens = [count.to(device) if isinstance(count, Tensor) else count for count in tokens]
        return sum(tokens[1:], tokens[0]) if tokens else None

    def take_loss(self) -> Tensor | None:
        """Return the loss of the step: the Trainer has scaled its batches' so that they add up."""
        losses, self._losses = self._losses, []
        return torch.stack(losses).float().sum() if losses else None


class StepFollower:
    """Counts a Trainer's steps in its run, and gives the run's step to its callbacks.

    The Trainer's own epochs become mere passes over the loader, of which it may do any number.
    """

    def __init__(self, part: TrainerRun, trainer: Any, figures: StepFigures) -> None:
        self._part, self._trainer, self._figures = part, trainer, figures
        self._output = OutputFolder(part.run, trainer)
        self._logged_step: int = trainer.state.global_step
        self._num_steps = self._num_unlogged = 0  # of the optimizer
        handler = trainer.callback_handler
        kind = import_module("transformers.trainer_callback").DefaultFlowCallback
        # It is the first callback, and decides when to log, evaluate, save and stop.
        flow = next(
            (callback for callback in handler.callbacks if isinstance(callback, kind)), None
        )
        if flow is None:
            raise ConfigError("this Trainer has no DefaultFlowCallback; keep it, or subclass it")
        part.hooks.enter_context(wrapped(flow, "on_step_end", self._end_step))
        part.hooks.enter_context(wrapped(trainer, "log", self._log))
        if part.data.is_ordered:
            part.hooks.enter_context(wrapped(handler, "on_epoch_begin", self._begin_pass))
            part.hooks.enter_context(wrapped(handler, "on_epoch_end", self._end_pass))
        if part.step and not trainer.state.global_step:
            self._restore_history()
        trainer.state.stateful_callbacks[MARK] = part.mark()
        self._enter()

    def _restore_history(self) -> None:
        """Take the logs and the best model from the newest checkpoint that the run has passed."""
        saved = self._output.state_until(self._part.step)
        if self._part.is_own(saved.get("stateful_callbacks", {}).get(MARK)):
            totals = ("log_history", "total_flos", "num_input_tokens_seen")
            kept = [name for name in saved if name in totals or name.startswith("best_")]
            vars(self._trainer.state).update({name: saved[name] for name in kept})

    def _enter(self) -> None:
        """Continue at the run's step, after a start or a rollback."""
        state, step = self._trainer.state, self._part.step
        self._output.begin_again()
        set_private(self._trainer, "_globalstep_last_logged", step)
        self._logged_step = step
        state.log_history = [entry for entry in state.log_history if entry.get("step", 0) <= step]
        self._show()

    def _show(self) -> None:
        part, state = self._part, self._trainer.state
        state.global_step, state.max_steps = part.step, part.last_step
        if part.data.epoch_steps:
            steps = part.first_step + part.data.steps_in_epoch
            state.epoch = (part.data.epoch or 0) + steps / part.data.epoch_steps
        elif part.data.is_ordered:
            state.epoch = part.step / max(1, part.last_step)

    def _end_step(
        self, decide: Callable[..., Any], args: Any, state: Any, control: Any, **others: Any
    ) -> None:
        part, before = self._part, self._part.step
        num_samples = self._figures.take_tokens()
        if num_samples is None and not part.data.is_ordered:
            num_samples = args.train_batch_size * args.gradient_accumulation_steps
        due = part.count_step(self._figures.take_loss(), num_samples)
        self._num_steps += 1
        self._num_unlogged += 1
        if part.step < before:
            self._enter()
        self._show()
        for step in due:
            state.global_step = step
            decide(args, state, control, **others)
        control.should_epoch_stop |= part.data.has_epoch_ended

    def _begin_pass(self, call: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        control.should_epoch_stop = False
        if not self._part.data.has_epoch_ended:
            return control
        self._part.data.begin_epoch()
        self._show()
        return call(args, state, control)

    def _end_pass(self, call: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        has_ended = self._part.data.has_epoch_ended or control.should_training_stop
        return call(args, state, control) if has_ended else control

    def _log(
        self, log: Callable[..., None], logs: dict[str, Any], *more: Any, **named: Any
    ) -> None:
        """Correct mean losses, which the Trainer has divided by a difference of `global_step`."""
        logged_step = self._trainer._globalstep_last_logged
        if "loss" in logs and logged_step > self._logged_step:
            logs["loss"] *= (logged_step - self._logged_step) / max(1, self._num_unlogged)
            self._logged_step, self._num_unlogged = logged_step, 0
        if "train_loss" in logs and "train_runtime" in logs:
            logs["train_loss"] = self._trainer._total_loss_scalar / max(1, self._num_steps)
        log(logs, *more, **named)
