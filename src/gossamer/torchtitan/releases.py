"""Where each release of torchtitan has the parts that a site needs."""

import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module, metadata
from typing import Any

from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.torchtitan.wrapping import Around, wrapped, wrapper


@dataclass(frozen=True)
class Parts:
    """The parts of a Trainer whose places differ between releases.

    Args:
        engine: has `model_parts`, the step count and any `checkpointer`.
        optim: has `optimizers` and `lr_schedulers`.
        checkpoint_config: the settings of the checkpointer.
        microbatch_tokens: the tokens in a micro-batch of one data-parallel rank.
        ema: the moving average of the weights, if there is one.
    """

    engine: Any
    optim: Any
    checkpoint_config: Any
    microbatch_tokens: int
    ema: Any = None


class Release02:
    """A job of torchtitan 0.2.2, with its parsed configuration."""

    forward_backward = "forward_backward_step"  # of the engine
    batch_generator = "batch_generator"  # of the Trainer

    def __init__(self, config: Any) -> None:
        self.config = config

    @staticmethod
    def main(make_trainer: Callable[[Any], object]) -> None:
        """Run torchtitan's `main`, with another function from configuration to Trainer."""
        import_module("torchtitan.train").main(make_trainer)

    def build(self) -> Any:
        """Return torchtitan's own Trainer."""
        return import_module("torchtitan.train").Trainer(self.config)

    def wrapping_loader(self, around: Around) -> AbstractContextManager[None]:
        """Wrap the call that makes the loader of the training data."""

        def get_spec(call: partial[Any]) -> Any:
            spec = call()
            return replace(spec, build_dataloader_fn=wrapper(spec.build_dataloader_fn, around))

        return wrapped(import_module("torchtitan.protocols.train_spec"), "get_train_spec", get_spec)

    def parts(self, trainer: Any) -> Parts:
        """Return the parts of a built Trainer."""
        training = self.config.training
        tokens = training.local_batch_size * training.seq_len
        return Parts(trainer, trainer, self.config.checkpoint, tokens)

    def batch(self, num_ranks: int) -> tuple[int, int]:
        """Return the sequences in a rank's micro-batch, and the micro-batches in a step.

        Args:
            num_ranks: the data-parallel ones.
        """
        training = self.config.training
        accumulate = training.global_batch_size // (training.local_batch_size * num_ranks)
        return training.local_batch_size, max(1, accumulate)  # -1 stands for one

    def set_batch(self, sequences: int, accumulate: int, num_ranks: int) -> None:
        """Change what `batch` returns, before the Trainer is built."""
        training = self.config.training
        training.local_batch_size = sequences
        training.global_batch_size = sequences * accumulate * num_ranks

    def set_step(self, trainer: Any, steps_completed: int) -> None:
        """Set the count by which torchtitan logs, validates and saves."""
        trainer.step = steps_completed


class Release03(Release02):
    """A job of torchtitan 0.3, where each configuration builds its component."""

    loader_module = "torchtitan.components.dataloader"

    @staticmethod
    def main(make_trainer: Callable[[Any], object]) -> None:
        train = import_module("torchtitan.train")
        with wrapped(train.Trainer.Config, "build", lambda call: make_trainer(*call.args)):
            train.main()

    def build(self) -> Any:
        return self.config._owner(config=self.config)  # `build` would give it a copy

    def wrapping_loader(self, around: Around) -> AbstractContextManager[None]:
        def build(call: partial[Any]) -> Any:
            return around(call) if call.args[0] is self.config.dataloader else call()

        return wrapped(import_module(self.loader_module).BaseDataLoader.Config, "build", build)


class Release04(Release03):
    """A job of torchtitan 0.4, whose Trainer leaves model and optimizer to an engine."""

    forward_backward = "forward_backward"
    batch_generator = "microbatch_generator"
    loader_module = "torchtitan.components.data.loader"

    def parts(self, trainer: Any) -> Parts:
        optim = trainer.engine.optim
        tokens = self.config.training.num_tokens_per_microbatch_per_dp_rank
        return Parts(trainer.engine, optim, self.config.checkpointer, tokens, optim.ema)

    def batch(self, num_ranks: int) -> tuple[int, int]:
        training = self.config.training
        tokens = training.num_tokens_per_microbatch_per_dp_rank
        accumulate = training.num_tokens_per_train_step // (tokens * num_ranks)
        sequences, rest = divmod(tokens, training.max_context_length)
        return 1 if rest else sequences, max(1, accumulate)  # only whole sequences can be divided

    def set_batch(self, sequences: int, accumulate: int, num_ranks: int) -> None:
        training = self.config.training
        before, _ = self.batch(num_ranks)
        tokens = training.num_tokens_per_microbatch_per_dp_rank // before * sequences
        training.num_tokens_per_microbatch_per_dp_rank = tokens
        training.num_tokens_per_train_step = tokens * accumulate * num_ranks

    def set_step(self, trainer: Any, steps_completed: int) -> None:
        trainer.engine.num_completed_steps = steps_completed
        metrics = trainer.metrics_processor
        if (metrics.step_last_log or 0) > steps_completed:  # it divides by the difference
            metrics.step_last_log = steps_completed


TESTED = {"0.2.2": Release02, "0.3.0": Release03, "0.4.0": Release04}


def installed_release() -> type[Release02]:
    """Return the installed release, or with a warning the newest tested one before it.

    Raises `ConfigError` if there is none.
    """
    tested = ", ".join(TESTED)
    try:
        version = metadata.version("torchtitan")
    except metadata.PackageNotFoundError:
        raise ConfigError(
            f"torchtitan is not installed; install one of {tested} with pip, or a checkout with "
            f"`pip install -e`"
        ) from None
    earlier = [known for known in TESTED if _numbers(known) <= _numbers(version)]
    if not earlier:
        raise ConfigError(f"torchtitan {version} is too old; install one of {tested}")
    if version not in TESTED:
        notify(
            "untested_version",
            f"torchtitan {version} is untested, and is treated as {earlier[-1]}; if that fails, "
            f"install one of {tested}",
        )
    return TESTED[earlier[-1]]


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
