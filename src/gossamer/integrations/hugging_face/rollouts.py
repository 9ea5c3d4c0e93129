"""TRL's Trainers that train on completions which they generate, as in GRPO or distillation.

A *rollout* is a group of completions for each prompt of a batch, and serves several of the
Trainer's batches. The run divides the prompts, and one of its steps is the fewest optimizer steps
that use up whole rollouts. So no merge, checkpoint or handover of data falls within a rollout.
"""

import copy
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, NamedTuple

from torch.utils.data import IterableDataset

from gossamer.core.private import set_private
from gossamer.integrations.hooks import wrapped
from gossamer.integrations.hugging_face.batch import count_whole_batch, set_arguments
from gossamer.program.loaders import PreparedLoader, SiteLoader
from gossamer.program.loaders.batch_division import Lowered
from gossamer.program.trainer_run import TrainerRun

_ROLL_OUT = "_generate_and_score_completions"
_TOKENS = "num_items_in_batch"  # of a rollout's completions, by which GRPO divides its loss
_OF_PROCESSES = ("num_workers", "persistent_workers", "prefetch_factor", "multiprocessing_context")


class _Sizes(NamedTuple):
    """A rollout's prompts, the completions for each, and the Trainer's batches that it serves."""

    prompts: int
    group: int
    uses: int


def has_rollouts(trainer: Any) -> bool:
    """Return whether a Trainer takes its batches from a buffer of completions, as TRL's do.

    Its class does not tell, as Unsloth builds another from TRL's source.
    """
    if isinstance(trainer.train_dataset, IterableDataset) and not hasattr(trainer, _ROLL_OUT):
        return False  # TRL's experimental Trainers repeat no stream
    return hasattr(trainer, "_buffered_inputs") and hasattr(trainer, "_step")


def _rollout_class(trainer: Any) -> Any:
    """Return the base class that has given a Trainer its rollouts: TRL's, or a copy of it."""
    bases = reversed(type(trainer).__mro__)
    return next((base for base in bases if _ROLL_OUT in vars(base)), type(trainer))


def _is_of_trl(code: Any) -> bool:
    return str(code.__module__).startswith("trl.")


def prepare_rollouts(part: TrainerRun, trainer: Any, plain: Any) -> Any:
    """Return a loader in the run's order of prompts; None if the Trainer has to keep its own.

    Args:
        plain: the Trainer's loader, before Accelerate divides it over the ranks.
    """
    args = trainer.args
    data = getattr(plain, "dataset", plain)
    sampler = getattr(plain, "sampler", plain)
    is_stream = isinstance(data, IterableDataset)
    order = type(trainer).get_train_dataloader if is_stream else type(sampler)
    if not (_is_of_trl(order) or order is _rollout_class(trainer).get_train_dataloader):
        return part.data.prepare(plain, obstacle=f"{order.__qualname__} orders the prompts")
    if is_stream:  # the loader's own stream repeats the prompts already, as this sampler would
        sampler = _rollout_class(trainer)._get_train_sampler(trainer, ())
        data = trainer.train_dataset
        data = data.shuffle(seed=args.seed) if sampler.shuffle else data
    sizes = _Sizes(sampler.batch_size, sampler.mini_repeat_count, sampler.repeat_count)
    batches = math.lcm(sizes.uses, args.gradient_accumulation_steps)  # in a step of the run
    rollouts = batches // sizes.uses
    steps = batches // args.gradient_accumulation_steps
    if part.given_steps and steps > 1:
        return part.data.prepare(plain, obstacle="--rounds is given and steps share a rollout")

    def prompt_loader() -> SiteLoader:
        return SiteLoader(
            data,
            sizes.prompts,
            shuffle=not is_stream and sampler.shuffle,
            collate_fn=list,
            **{name: getattr(plain, name) for name in _OF_PROCESSES},
        )

    if part.data.divides_batch(prompt_loader()):
        sizes = _divide_rollouts(part, trainer, sizes)
    prompts = part.data.prepare(prompt_loader(), rollouts, optimizer_steps=steps)
    part.data.division.could_shrink = sizes.prompts > 1
    return prompts and _RolloutLoader(part, trainer, plain, prompts, sizes)


def _divide_rollouts(part: TrainerRun, trainer: Any, sizes: _Sizes) -> _Sizes:
    """Lower the accumulation and the rollout's size alike, so that steps stay as on-policy.

    A rollout must consist of whole groups of completions, and of whole batches.
    """
    args = trainer.args
    division = part.data.division
    group = sizes.group
    accumulate = args.gradient_accumulation_steps
    micro_batch = args.per_device_train_batch_size
    rollout = Fraction(sizes.prompts * group)
    batches = rollout // (micro_batch * trainer.accelerator.num_processes)

    def fits(count: int) -> bool:
        has_whole_batches: bool = batches * count % accumulate == 0
        return has_whole_batches and rollout * count / accumulate % group == 0

    fewest = division.share_of_accumulation(accumulate)
    site_accumulate = next(filter(fits, range(fewest, accumulate + 1)))
    site_rollout = rollout * site_accumulate / accumulate
    division.micro_batch = Lowered(int(rollout / group), int(site_rollout / group))
    site_micro_batch = micro_batch
    if division.setting == "keep":
        smaller = range(division.share_of(micro_batch), micro_batch + 1)
        site_micro_batch = next(n for n in smaller if site_rollout * n / micro_batch % group == 0)
        site_rollout = site_rollout * site_micro_batch / micro_batch
        division.micro_batch = Lowered(int(rollout / group), int(site_rollout / group))
    arguments = {
        "per_device_train_batch_size": site_micro_batch,
        "gradient_accumulation_steps": site_accumulate,
    }
    if hasattr(args, "steps_per_generation"):
        arguments["steps_per_generation"] = batches * site_accumulate // accumulate
    if hasattr(args, "generation_batch_size"):  # Trainers differ in what it counts
        share = site_rollout / rollout
        arguments["generation_batch_size"] = math.ceil(args.generation_batch_size * share)
    set_arguments(part, trainer, arguments)
    return _Sizes(site_rollout // group, group, sizes.uses * site_accumulate // accumulate)


@dataclass
class _RolloutLoader:
    """Yields this rank's rows of each rollout for each of its uses, as TRL's loader does."""

    part: TrainerRun
    trainer: Any
    plain: Any
    prompts: PreparedLoader
    sizes: _Sizes

    @property
    def dataset(self) -> Any:
        return self.plain.dataset

    def __len__(self) -> int:
        return len(self.prompts) * self.sizes.uses

    def __iter__(self) -> Iterator[Any]:
        trainer = self.trainer
        size = self.sizes.prompts * self.sizes.group // trainer.accelerator.num_processes
        first = trainer.accelerator.process_index * size  # a group may span ranks
        numbers = [row // self.sizes.group for row in range(first, first + size)]
        # TRL picks from its buffer by this count. A callback may have ended a pass in mid-rollout.
        set_private(trainer, "_step", 0)
        self.part.data.uncounted = 0
        for prompts in self.prompts:
            # TRL needs full batches, so an epoch's last one may have a prompt in two groups.
            rows = [copy.deepcopy(prompts[number % len(prompts)]) for number in numbers]
            yield from [self.plain.collate_fn(rows)] * self.sizes.uses


def follow_rollouts(part: TrainerRun, trainer: Any) -> None:
    """Let the others wait for rollouts, and keep vLLM and the reference model up to date."""

    def _training_step(step: Callable[..., Any], *given: Any, **named: Any) -> Any:
        with part.long_step("a rollout"):
            return step(*given, **named)

    def _roll_out(generate: Callable[..., Any], *given: Any, **named: Any) -> Any:
        is_training = trainer.model.training
        rollout = generate(*given, **named)
        if is_training and _TOKENS in rollout:
            rollout[_TOKENS] = part.run.mean_count(rollout[_TOKENS])
        return rollout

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

    handler = trainer.callback_handler
    if hasattr(trainer, "reward_funcs"):
        part.expect_sparse_rewards()
        part.hooks.enter_context(wrapped(part, "count_step", _count_step))
    part.hooks.enter_context(wrapped(trainer, "training_step", _training_step))
    if hasattr(trainer, _ROLL_OUT):
        part.hooks.enter_context(wrapped(trainer, _ROLL_OUT, _roll_out))
    else:
        count_whole_batch(part, trainer)
    has_own_period = hasattr(trainer, "vllm_sync_frequency")
    if getattr(trainer.args, "use_vllm", False) and not has_own_period:
        part.hooks.enter_context(wrapped(trainer, "evaluation_loop", _change_weights))
        part.hooks.enter_context(wrapped(handler, "on_step_end", _change_weights))
    for callback in handler.callbacks:
        if hasattr(callback, "sync_target_model") and hasattr(trainer.args, "ref_model_sync_steps"):
            _pace_reference(part, trainer, callback)


def _pace_reference(part: TrainerRun, trainer: Any, callback: Any) -> None:
    """Mix the model into the reference once in each `ref_model_sync_steps` of the run.

    No checkpoint has the reference, so a restarted site catches up with its present model.
    """
    period = trainer.args.ref_model_sync_steps
    alpha = trainer.args.ref_model_mixup_alpha
    done = part.first_step // period

    def _catch_up(*given: Any, **named: Any) -> None:
        nonlocal done
        due = part.step // period
        missing = due - done
        done = due
        if missing > 0:
            model = trainer.accelerator.unwrap_model(trainer.model)
            callback.sync_target_model(model, callback.ref_model, 1 - (1 - alpha) ** missing)

    part.hooks.enter_context(wrapped(callback, "on_step_end", _catch_up))
    _catch_up()
