"""TRL's GRPO and RLOO Trainers, which train on completions that they generate.

A *rollout* is a group of completions for each prompt of a batch, and serves several of the
Trainer's batches. The run divides the prompts, and one of its steps is the fewest optimizer steps
that use up whole rollouts. So no merge, checkpoint or handover of data falls within a rollout.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from torch.utils.data import IterableDataset

from gossamer.cluster.join.loaders import PreparedLoader, SiteLoader
from gossamer.cluster.join.trainer_run import TrainerRun
from gossamer.integrations.hooks import wrapped
from gossamer.utils.private import set_private

_OF_PROCESSES = ("num_workers", "persistent_workers", "prefetch_factor", "multiprocessing_context")


def has_rollouts(trainer: Any) -> bool:
    """Return whether a Trainer is TRL's for GRPO or RLOO, or is built on one."""
    kinds = type(trainer).__mro__
    return any(_is_of_trl(k) and k.__name__ in ("GRPOTrainer", "RLOOTrainer") for k in kinds)


def _is_of_trl(code: Any) -> bool:
    return str(code.__module__).startswith("trl.")


def prepare_rollouts(part: TrainerRun, trainer: Any, plain: Any) -> Any:
    """Return a loader in the run's order of prompts; None if the Trainer has to keep its own.

    Args:
        plain: the Trainer's loader, before Accelerate divides it over the ranks.
    """
    args, data = trainer.args, getattr(plain, "dataset", plain)
    uses = trainer.num_iterations * args.steps_per_generation
    batches = math.lcm(uses, args.gradient_accumulation_steps)  # in a step of the run
    steps = batches // args.gradient_accumulation_steps
    is_stream, sampler = isinstance(data, IterableDataset), getattr(plain, "sampler", plain)
    order = type(trainer).get_train_dataloader if is_stream else type(sampler)
    if not _is_of_trl(order):
        return part.data.prepare(plain, obstacle=f"{order.__qualname__} orders the prompts")
    if part.given_steps and steps > 1:
        return part.data.prepare(plain, obstacle="--rounds is given and steps share a rollout")
    if is_stream:  # the loader's own stream repeats the prompts already
        data = trainer.train_dataset
        data = data.shuffle(seed=args.seed) if trainer.shuffle_dataset else data
    loader = SiteLoader(
        data,
        args.generation_batch_size // trainer.num_generations,
        shuffle=not is_stream and sampler.shuffle,
        collate_fn=list,
        **{name: getattr(plain, name) for name in _OF_PROCESSES},
    )
    prompts = part.data.prepare(loader, batches // uses, optimizer_steps=steps)
    return prompts and _RolloutLoader(part, trainer, plain, prompts, uses)


@dataclass
class _RolloutLoader:
    """Yields this rank's rows of each rollout for each of its `uses`, as TRL's loader does."""

    part: TrainerRun
    trainer: Any
    plain: Any
    prompts: PreparedLoader
    uses: int

    @property
    def dataset(self) -> Any:
        return self.plain.dataset

    def __len__(self) -> int:
        return len(self.prompts) * self.uses

    def __iter__(self) -> Iterator[Any]:
        trainer, size = self.trainer, self.plain.batch_size
        first = trainer.accelerator.process_index * size  # a group may span ranks
        numbers = [row // trainer.num_generations for row in range(first, first + size)]
        # TRL picks from its buffer by this count. A callback may have ended a pass in mid-rollout.
        set_private(trainer, "_step", 0)
        self.part.data.uncounted = 0
        for prompts in self.prompts:
            # TRL needs full batches, so an epoch's last one may have a prompt in two groups.
            rows = [copy.deepcopy(prompts[number % len(prompts)]) for number in numbers]
            yield from [self.plain.collate_fn(rows)] * self.uses


def follow_rollouts(part: TrainerRun, trainer: Any) -> None:
    """Let the others wait for rollouts, and keep vLLM and the reference model up to date."""

    def _training_step(step: Callable[..., Any], *given: Any, **named: Any) -> Any:
        with part.long_step("a rollout"):
            return step(*given, **named)

    def _count_step(count: Callable[..., range], loss: Any, num_samples: Any) -> range:
        # This loss is near 0 and grows with the KL term, which the run would take for divergence.
        curves = {"policy_loss": loss}
        for reward in trainer._metrics["train"].get("reward", ())[-1:]:
            curves["reward"] = reward
        part.run.log(curves)
        return count(None, num_samples)

    def _change_weights(call: Callable[..., Any], *given: Any, **named: Any) -> Any:
        # TRL sends vLLM the weights once for each `global_step`. But that may repeat, and an
        # evaluation has the shared model's.
        set_private(trainer, "_last_loaded_step", -1)
        result = call(*given, **named)
        set_private(trainer, "_last_loaded_step", -1)
        return result

    part.expect_sparse_rewards()
    handler = trainer.callback_handler
    part.hooks.enter_context(wrapped(part, "count_step", _count_step))
    part.hooks.enter_context(wrapped(trainer, "training_step", _training_step))
    if trainer.args.use_vllm:
        part.hooks.enter_context(wrapped(trainer, "evaluation_loop", _change_weights))
        part.hooks.enter_context(wrapped(handler, "on_step_end", _change_weights))
    for callback in handler.callbacks:
        if hasattr(callback, "sync_target_model"):
            _pace_reference(part, trainer, callback)


def _pace_reference(part: TrainerRun, trainer: Any, callback: Any) -> None:
    """Mix the model into the reference once in each `ref_model_sync_steps` of the run.

    No checkpoint has the reference, so a restarted site catches up with its present model.
    """
    period, alpha = trainer.args.ref_model_sync_steps, trainer.args.ref_model_mixup_alpha
    done = part.first_step // period

    def _catch_up(*given: Any, **named: Any) -> None:
        nonlocal done
        missing, done = part.step // period - done, part.step // period
        if missing > 0:
            model = trainer.accelerator.unwrap_model(trainer.model)
            callback.sync_target_model(model, callback.ref_model, 1 - (1 - alpha) ** missing)

    part.hooks.enter_context(wrapped(callback, "on_step_end", _catch_up))
    _catch_up()
