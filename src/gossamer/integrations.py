"""`gm.join` in training loops of other libraries.

Hugging Face's Trainer needs a callback:

    run = gm.join("10.0.0.1:7700", method=gm.DiLoCo(inner_steps=50), model=model)
    mine = data.shard(run.num_workers, run.worker)  # before the Trainer makes its sampler
    Trainer(model, args, train_dataset=mine, callbacks=[GossamerCallback(run)]).train()

Accelerate and Lightning Fabric need no callback: pass the results of `accelerator.prepare` or
`fabric.setup` to `gm.join` or `run.use`.
"""

from __future__ import annotations

import threading
import warnings
from collections.abc import Mapping
from contextlib import ExitStack
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import IterableDataset

from gossamer.cluster.join.run import Run
from gossamer.errors import ConfigError, RunFailed
from gossamer.utils.shell import needs_extra

with needs_extra("hf", "GossamerCallback"):
    TrainerCallback: Any = import_module("transformers.trainer_callback").TrainerCallback


class GossamerCallback(TrainerCallback):  # type: ignore[misc]
    """Makes a Hugging Face Trainer a worker of a run, from the start of its training to the end.

    The run's state has the Trainer's model, optimizer and learning-rate schedule, however they were
    made. Training lasts as long as the run: `max_steps` is `run.num_steps` unless it was given, and
    the Trainer stops with the run. The other workers wait during evaluations and while the Trainer
    saves checkpoints. A worker that joins later or returns shuffles its data in another order.

    Args:
        run: result of `gm.join`, not entered yet.
        pause_at_most: how long an evaluation or a checkpoint may last; see `Run.busy`.
    """

    def __init__(self, run: Run, *, pause_at_most: float | str = "1h") -> None:
        self._run = run
        self._pause_at_most = pause_at_most
        self._pause = ExitStack()  # the announced work, until the next step
        self._losses = _Losses()
        self._lasts_as_the_run = False

    def on_init_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Let the Trainer's schedule span the run."""
        if args.max_steps <= 0:
            args.max_steps = self._run.num_steps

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

        Raises `ConfigError` where it trains with more processes than the run's site has, and where
        this callback was added too late to set the number of steps.
        """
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
        self._run.use(model, optimizer=optimizer, scheduler=lr_scheduler)
        # A Trainer that fails calls no callback, and the network's thread would continue.
        failure = RunFailed("its Trainer has failed")
        threading._register_atexit(self._leave, failure)  # type: ignore[attr-defined]
        self._run.__enter__()
        self._lasts_as_the_run = args.max_steps == self._run.num_steps
        self._follow_run(state, control)
        if self._run.steps_completed:
            _shuffle_anew(train_dataloader, self._run.steps_completed)
        self._losses.listen(model, _factor(args))
        if args.eval_on_start:
            self._announce("evaluation")

    def on_step_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """End the announced evaluation or checkpoint."""
        self._pause.close()

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Count the step; at the end of a round, wait for the others."""
        num_samples = args.train_batch_size * args.gradient_accumulation_steps
        if self._run.step(self._losses.take(), num_samples=num_samples):
            self._follow_run(state, control)
            self._pause_for(control)
        else:
            control.should_training_stop = True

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
            f"{run.steps_completed} of the run's {run.num_steps}"
        )
        if not self._lasts_as_the_run:
            ended += "; leave out `max_steps`, or pass `max_steps=run.num_steps`"
        elif not control.should_training_stop:
            raise RunFailed(
                f"{ended}: the run has gone back to a checkpoint, and the Trainer had planned too "
                f"few epochs for that. Start this program again to do the remaining steps"
            )
        warnings.warn(f"{ended}. The run continues without this worker", stacklevel=2)

    def _follow_run(self, state: Any, control: Any) -> None:
        """Plan as many steps as the run has left: it may have continued from a donor or checkpoint.

        The Trainer can do more steps than it had planned until its last planned epoch ends.
        """
        last = state.global_step + self._run.num_steps - self._run.steps_completed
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

    def _leave(self, error: RunFailed | None = None) -> None:
        self._pause.close()
        self._losses.end()
        self._run._leave(error)


def _shuffle_anew(loader: Any, steps_completed: int) -> None:
    """Change the order of the data of a worker that does not begin at the run's first step.

    The Trainer would begin with the batches that it began with before.
    """
    torch.manual_seed(torch.initial_seed() + steps_completed)  # for samplers of other kinds
    sampler: Any = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    if hasattr(sampler, "initial_seed"):  # of accelerate, which adds the epoch to it
        sampler.initial_seed += steps_completed
    elif isinstance(getattr(loader, "dataset", None), IterableDataset):
        warnings.warn(
            f"this worker resumes at step {steps_completed}, and its stream of data begins anew: "
            f"if it has trained before, it does so on the same data again. Let each start of the "
            f"program read another part, such as `data.shuffle(seed=time.time_ns())`",
            stacklevel=2,
        )


def _factor(args: Any) -> float:
    """Return by what to multiply a loss that the Trainer has divided by the items of a step.

    Processes count their items together by default. Several GPUs of one process otherwise get the
    items of one each, so that their losses would add up to a multiple.
    """
    return float(args.world_size if args.average_tokens_across_devices else 1 / max(1, args.n_gpu))


class _Losses:
    """Collects the losses of the batches of one step, which callbacks are not given."""

    def __init__(self) -> None:
        self._handle: Any = None
        self._found: list[Tensor] = []
        self._add_up = False
        self._factor = 1.0

    def listen(self, model: nn.Module, factor: float) -> None:
        """Start to collect the losses in the model's outputs.

        Args:
            factor: for losses that are divided by the items of the whole step.
        """
        self._factor = factor
        # A compiled model would otherwise compile this anew for each batch of a step.
        hook = torch.compiler.disable(self._on_forward)  # type: ignore[no-untyped-call]
        self._handle = model.register_forward_hook(hook, with_kwargs=True)

    def end(self) -> None:
        """Stop collecting."""
        if self._handle is not None:
            self._handle.remove()

    def _on_forward(
        self, model: nn.Module, inputs: Any, named: Mapping[str, Any], output: Any
    ) -> None:
        loss = getattr(output, "loss", None)
        if not model.training or not isinstance(loss, Tensor):
            return
        # Batches whose losses are divided by the items of the whole step add up; others are means.
        self._add_up = named.get("num_items_in_batch") is not None
        # With several GPUs this is called in a thread for each.
        self._found.append(loss.detach() * (self._factor if self._add_up else 1))

    def take(self) -> Tensor | None:
        """Return the loss of the step; None if the model's outputs had none."""
        found = self._found
        self._found = []
        if not found:
            return None
        losses = torch.stack([loss.to(found[0].device) for loss in found])
        return losses.sum(dim=0) if self._add_up else losses.mean(dim=0)
