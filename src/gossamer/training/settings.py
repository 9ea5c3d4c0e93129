"""Settings of a replica's training: the recipe's `[train]` section.

Its `optimizer` names one of PyTorch's, or a class of the user's own.
"""

import math
from contextlib import suppress
from typing import Annotated, Any, Literal, Self

import torch
from pydantic import Field, field_validator, model_validator
from torch import nn

from gossamer.core.checks import BATCH_SIZE_MAX, WORKERS_MAX
from gossamer.core.class_loading import load_class
from gossamer.core.introspection import signature_of
from gossamer.core.settings import Scope, Settings
from gossamer.core.units import Count
from gossamer.errors import ConfigError, nearest
from gossamer.training.data_shares import NO_NEWCOMERS, DataWeights, checked_weights
from gossamer.training.devices import AUTO, check_device

NAMED = ("adamw", "muon", "sgd")
# Settings that only some choices of another setting read.
_READ_BY = {
    "beta1": ("optimizer", ("adamw", "muon")),
    "beta2": ("optimizer", ("adamw", "muon")),
    "epsilon": ("optimizer", ("adamw", "muon")),
    "momentum": ("optimizer", ("sgd", "muon")),
    "schedule_steps": ("schedule", ("cosine",)),
    "final_learning_rate": ("schedule", ("cosine",)),
}
_PER_HOST = ("device", "compile")  # workers of one run may differ in them
# Part of a run's identity where they are set.
_IN_IDENTITY_IF_SET = (
    "precision",
    "accumulate",
    "tokens",
    "batch_sizes",
    "global_batch",
    "data_weights",
)
MUON_MOMENTUM = 0.95  # unless it is set

GlobalBatch = Literal["auto", "keep", "grow"]


def is_own(name: str) -> bool:
    """Return whether an optimizer is written "package.module:Class" or "file.py:Class"."""
    return ":" in name


def own_optimizer(
    reference: str, groups: list[dict[str, Any]], learning_rate: float
) -> torch.optim.Optimizer:
    """Return an optimizer of the class that `reference` names, called as PyTorch's own are.

    Each group has "params" and "weight_decay". Raises `ConfigError` where there is no such class,
    or it does not take them.
    """
    kind = load_class(reference, torch.optim.Optimizer)
    needed = [p.name for p in signature_of(kind.step).parameters.values() if p.default is p.empty]
    if "closure" in needed:
        raise ConfigError(
            f"{reference}: {kind.__name__} computes the loss several times in a step, which is not "
            f"possible here; choose one whose step() needs no closure, or use it in your own loop, "
            f"with `gm.join`"
        )
    if hasattr(kind, "train") and hasattr(kind, "eval"):
        raise ConfigError(
            f"{reference}: {kind.__name__} has other weights for evaluation than for training, and "
            f"a recipe calls neither its train() nor its eval(); use it in your own loop, with "
            f"`gm.join`"
        )
    decays = any(group["weight_decay"] for group in groups)
    try:
        optimizer = kind(groups, lr=learning_rate)  # type: ignore[call-arg]  # the base has none
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"{reference}: cannot be made as {kind.__name__}(groups, lr=...): {error}; give a "
            f"subclass that can"
        ) from None
    if decays and "weight_decay" not in optimizer.defaults:
        raise ConfigError(
            f"{reference}: {kind.__name__} has no weight decay, and train.weight_decay would be "
            f"ignored; set it to 0"
        )
    return optimizer


def check_optimizer(name: str, weight_decay: float) -> None:
    """Raise `ConfigError` unless `name` is an optimizer that a run can have."""
    if is_own(name):
        probe = nn.Parameter(torch.zeros(2, 2, device="cpu"))
        own_optimizer(name, [{"params": [probe], "weight_decay": weight_decay}], 1e-3)
    elif name not in NAMED:
        raise ConfigError(
            f"{name!r} is not an optimizer; {nearest(name, NAMED)}, or a class of your own as "
            f'"package.module:Class" or "file.py:Class"'
        )


class Training(Settings):
    """Settings of the workers' training. The defaults suit the shipped text task.

    `batch_size` and `sequence_length` shape a recipe's task. A task that a program makes has its
    own, and different values here are refused.
    """

    workers: Annotated[int, Scope.CHANGEABLE] = Field(
        8, ge=1, le=WORKERS_MAX, description="number of workers"
    )
    rounds: Annotated[int, Scope.CHANGEABLE] = Field(60, ge=1, description="number of rounds")
    tokens: Annotated[Count | None, Scope.PROGRAMS | Scope.CHANGEABLE] = Field(
        None,
        ge=1,
        description="token budget: tokens (or samples) of all workers together after which the run "
        "ends, for decoupled_diloco; each round is an equal share of them; if unset: "
        "every worker does all `rounds`",
    )
    batch_size: int = Field(
        8, ge=1, le=BATCH_SIZE_MAX, description="sequences (or samples) in each batch of a worker"
    )
    batch_sizes: Annotated[
        tuple[Annotated[int, Field(le=BATCH_SIZE_MAX)], ...] | None, Scope.PROGRAMS
    ] = Field(
        None,
        description="one for each worker, in place of `batch_size`, for machines of unequal speed: "
        "a slower one gets a smaller batch, so that no worker waits for it, and less weight in "
        "averages",
        examples=[[16, 16, 8, 8]],
    )
    global_batch: Annotated[GlobalBatch | None, Scope.PROGRAMS | Scope.CHANGEABLE] = Field(
        None,
        description='the batch of all workers together. "grow": each takes the whole batch of the '
        'program or recipe; "auto": workers divide a program\'s batch, by its gradient '
        "accumulation, and by a Trainer's micro-batches if their examples do not affect each "
        'other; "keep": they divide any micro-batch, also those of a recipe; '
        'if unset: "auto" with `method.step_factor` or frequent merges, as in '
        'the default method, and otherwise "grow"',
        examples=["keep"],
    )
    data_weights: Annotated[DataWeights | None, Scope.PROGRAMS | Scope.CHANGEABLE] = Field(
        None,
        description="declares that each worker has its own data, and gives the share of that data "
        'in the objective, whatever the worker\'s speed and batch: "size" (by number of examples), '
        '"equal", or a number for each worker; if unset: the workers divide one dataset',
        examples=["size"],
    )
    sequence_length: int = Field(128, ge=2, description="tokens in a sequence")
    device: str = Field(
        AUTO,
        description='device of each worker: "cpu", "cuda", "cuda:1", ...; "auto": a GPU if there '
        "is one",
    )
    precision: Annotated[Literal["fp32", "bf16"], Scope.SITE | Scope.CHANGEABLE] = Field(
        "fp32",
        description="number format of the forward and backward passes; parameters and optimizer "
        "state are fp32; may differ between sites",
    )
    accumulate: Annotated[int, Scope.SITE | Scope.CHANGEABLE] = Field(
        1,
        ge=1,
        description="number of micro-batches into which each batch is split to save memory "
        "(gradient accumulation); evaluation uses no larger micro-batches; may differ between "
        "sites",
    )
    compile: bool = Field(False, description="compile the model with torch.compile")
    optimizer: str = Field(
        "adamw",
        description='inner optimizer: "adamw", "sgd", "muon" (Muon for the matrices of hidden '
        'layers, AdamW for the rest), or a class of your own as "package.module:Class" or '
        '"file.py:Class"',
    )
    learning_rate: Annotated[float, Scope.CHANGEABLE] = Field(
        4e-3,
        gt=0,
        description="peak learning rate of the inner optimizer; if a recipe with a pretrained "
        "language model leaves it unset: 5e-5, or 1e-3 with LoRA, except for SGD",
    )
    beta1: Annotated[float, Scope.CHANGEABLE] = Field(
        0.9, ge=0, lt=1, description="AdamW: decay rate of the first moment"
    )
    beta2: Annotated[float, Scope.CHANGEABLE] = Field(
        0.95, ge=0, lt=1, description="AdamW: decay rate of the second moment"
    )
    epsilon: Annotated[float, Scope.CHANGEABLE] = Field(
        1e-8, gt=0, description="AdamW: constant that is added to the denominator"
    )
    momentum: float = Field(
        0.0, ge=0, lt=1, description="SGD and Muon: momentum; if unset with Muon: 0.95"
    )
    weight_decay: Annotated[float, Scope.CHANGEABLE] = Field(
        0.1,
        ge=0,
        description="weight decay of matrices; other tensors have none; decoupled from the "
        "gradient with AdamW and Muon, added to it with SGD",
    )
    clip_norm: Annotated[float, Scope.CHANGEABLE] = Field(
        1.0,
        ge=0,
        description="gradient clipping: maximum norm of the gradient; 0: no clipping",
    )
    schedule: Annotated[Literal["cosine", "constant"], Scope.CHANGEABLE] = Field(
        "cosine", description="learning-rate schedule after the warm-up"
    )
    warmup_steps: Annotated[int, Scope.CHANGEABLE] = Field(
        0,
        ge=0,
        description="inner steps in which the learning rate rises linearly to `learning_rate`",
    )
    schedule_steps: Annotated[int | None, Scope.CHANGEABLE] = Field(
        None,
        ge=1,
        description="inner step at which the cosine schedule ends; if unset: the last one of the "
        "run",
        examples=[6000],
    )
    final_learning_rate: Annotated[float, Scope.CHANGEABLE] = Field(
        0.1,
        ge=0,
        le=1,
        description="learning rate at the end of the cosine schedule, as a fraction of "
        "`learning_rate`",
    )

    @field_validator("data_weights", mode="before")
    @classmethod
    def _weights_have_a_known_form(cls, given: object) -> object:
        return checked_weights(given)

    def check_data_weights(self, most: int | None = None) -> None:
        """Raise `ConfigError` unless each worker has a weight; the run may grow to `most`."""
        if self.data_weights is not None and (most or 0) > self.workers:
            raise ConfigError(f"a run of {self.workers} to {most} workers: {NO_NEWCOMERS}")
        if isinstance(self.data_weights, tuple) and len(self.data_weights) != self.workers:
            raise ConfigError(
                f"train.data_weights: {self.workers} numbers are needed, one for each worker; got "
                f"{len(self.data_weights)}"
            )

    @model_validator(mode="before")
    @classmethod
    def _muon_has_momentum(cls, values: Any) -> Any:
        if isinstance(values, dict) and values.get("optimizer") == "muon":
            return {"momentum": MUON_MOMENTUM, **values}
        return values

    @model_validator(mode="before")
    @classmethod
    def _largest_batch_size(cls, values: Any) -> Any:
        """Set `batch_size`, which shapes the task's batches: each worker takes its part of one."""
        sizes = values.get("batch_sizes") if isinstance(values, dict) else None
        if isinstance(sizes, list | tuple) and sizes:
            with suppress(TypeError, ValueError):  # which the field's own check explains
                return {**values, "batch_size": max(map(int, sizes))}
        return values

    @model_validator(mode="after")
    def _each_worker_has_a_batch(self) -> Self:
        sizes = self.batch_sizes
        if sizes is None:
            return self
        if len(sizes) != self.workers or min(sizes) < 1:
            raise ValueError(
                f"batch_sizes: {self.workers} numbers above 0 are needed, one for each worker; got "
                f"{list(sizes)}"
            )
        return self

    @model_validator(mode="after")
    def _no_setting_is_ignored(self) -> Self:
        for name, (choice, readers) in _READ_BY.items():
            value = getattr(self, name)
            default = type(self).model_fields[name].default
            if value != default and getattr(self, choice) not in readers:
                only = " and ".join(map(repr, readers))
                raise ValueError(
                    f"{name}: {value!r} would be ignored, as {choice} is "
                    f"{getattr(self, choice)!r}; only {only} {'use' if readers[1:] else 'uses'} "
                    f"it: leave one of them out"
                )
        return self

    @model_validator(mode="after")
    def _names_are_known(self) -> Self:
        name = "device"
        try:
            check_device(self.device)
            name = "optimizer"
            check_optimizer(self.optimizer, self.weight_decay)
        except ConfigError as error:
            raise ValueError(f"{name}: {error}") from None
        return self

    @property
    def batch_divisor(self) -> int:
        """The steps that a recipe's worker takes on each batch of its task, in equal parts."""
        if self.global_batch != "keep":
            return 1
        common = math.gcd(*self.batch_sizes or [self.batch_size])
        return max(count for count in range(1, self.workers + 1) if common % count == 0)

    @property
    def micro_batches(self) -> int:
        """The micro-batches in a worker's step: `accumulate`, less what a smaller batch saves."""
        return math.ceil(self.accumulate / self.batch_divisor)

    def steps_for_tokens(self, units_per_batch: int) -> int:
        """Return the steps of each of the planned workers on `tokens`, if no others join."""
        batches = sum(self.batch_sizes or [self.batch_size] * self.workers) / self.batch_size
        return max(1, math.ceil((self.tokens or 0) / (batches * units_per_batch)))

    def share_of_batch(self, worker: int) -> tuple[int, int]:
        """Return the worker's batch size and the largest one; (1, 1) where all are equal.

        Workers that join a running run reuse the sizes of the initial workers.
        """
        sizes = self.batch_sizes
        return (1, 1) if sizes is None else (sizes[worker % len(sizes)], self.batch_size)

    def identity(self) -> dict[str, Any]:
        """Return the settings as JSON that decide a run's results.

        `device` and `compile` are left out: they may differ between hosts. For others that may,
        see `gossamer.cluster.changes.PER_SITE`.
        """
        fields = type(self).model_fields
        unused = {n for n in _IN_IDENTITY_IF_SET if getattr(self, n) == fields[n].default}
        values = self.model_dump(mode="json", exclude={*_PER_HOST, *unused})
        if is_own(self.optimizer):  # its file may lie elsewhere on another machine
            values["optimizer"] = self.optimizer.rpartition(":")[2]
        return values


def refuse_sequence_length(train: Training, task: str) -> None:
    """Raise `ConfigError` where a sequence length is set for a task that has no sequences."""
    default = Training.model_fields["sequence_length"].default
    if train.sequence_length != default:
        raise ConfigError(
            f"train.sequence_length: {train.sequence_length} would be ignored, as the task "
            f"{task!r} has no sequences; leave it out"
        )


# [train] for a method that makes its own steps: a plain step, of a plain gradient.
OWN_STEPS: dict[str, Any] = {
    "optimizer": "sgd",
    "momentum": 0.0,
    "weight_decay": 0.0,
    "clip_norm": 0.0,
    "beta1": Training.model_fields["beta1"].default,
    "beta2": Training.model_fields["beta2"].default,
    "epsilon": Training.model_fields["epsilon"].default,
}


def with_own_steps(training: Training) -> Training:
    """Return the training settings of a method that makes its own steps."""
    return Training(**{**training.model_dump(exclude_unset=True), **OWN_STEPS})
