"""`[task]` for the convex problems: least squares, logistic regression and the hard one."""

from abc import abstractmethod
from typing import Literal

import torch
from pydantic import Field

from gossamer.core.checks import prefixed
from gossamer.tasks.convex import HardConvex, LeastSquares, LogisticRegression
from gossamer.tasks.settings import TaskSettings
from gossamer.training.settings import Training, refuse_sequence_length
from gossamer.training.task import Task

_DTYPES = {"fp32": torch.float32, "fp64": torch.float64}


class ConvexSettings(TaskSettings):
    """Settings that the convex tasks have in common."""

    dimension: int = Field(32, ge=1, le=1_000_000, description="number of parameters")
    precision: Literal["fp32", "fp64"] = Field(
        "fp32", description="number format of parameters and gradients"
    )
    problem_seed: int = Field(
        0,
        ge=0,
        lt=2**63,
        description="seed of the problem; the recipe's `seed` is that of the batches and their "
        "noise",
    )

    def build(self, train: Training) -> Task:
        """Return the task. Raises `ConfigError` for invalid settings."""
        refuse_sequence_length(train, self.name)
        with prefixed("task"):
            return self.make(train.batch_size)

    @abstractmethod
    def make(self, batch_size: int) -> Task:
        """Return the problem with `batch_size` samples in a batch."""


class LeastSquaresSettings(ConvexSettings):
    """`[task]` with name = "least_squares"."""

    name: Literal["least_squares"] = Field("least_squares", description="kind of task")
    samples: int = Field(
        1024,
        ge=1,
        le=10_000_000,
        description="number of training samples; batches are drawn from them with replacement",
    )
    label_noise: float = Field(
        0.5, ge=0, description="standard deviation of the noise in the targets"
    )
    power: float = Field(1.0, ge=0, description="feature j has the variance j^-power")
    ridge: float = Field(0.0, ge=0, description="weight of the regularisation term 1/2 |w|^2")

    def make(self, batch_size: int) -> LeastSquares:
        return LeastSquares(
            self.dimension,
            self.samples,
            label_noise=self.label_noise,
            power=self.power,
            ridge=self.ridge,
            batch_size=batch_size,
            seed=self.problem_seed,
            dtype=_DTYPES[self.precision],
        )


class LogisticRegressionSettings(ConvexSettings):
    """`[task]` with name = "logistic_regression"."""

    name: Literal["logistic_regression"] = Field("logistic_regression", description="kind of task")
    samples: int = Field(
        1024,
        ge=1,
        le=10_000_000,
        description="number of training samples; batches are drawn from them with replacement",
    )
    scale: float = Field(
        2.0,
        ge=0,
        description="standard deviation of the true model's outputs; the larger, the fewer "
        "labels are noise",
    )
    power: float = Field(1.0, ge=0, description="feature j has the variance j^-power")
    ridge: float = Field(1e-3, gt=0, description="weight of the regularisation term 1/2 |w|^2")

    def make(self, batch_size: int) -> LogisticRegression:
        return LogisticRegression(
            self.dimension,
            self.samples,
            scale=self.scale,
            power=self.power,
            ridge=self.ridge,
            batch_size=batch_size,
            seed=self.problem_seed,
            dtype=_DTYPES[self.precision],
        )


class HardConvexSettings(ConvexSettings):
    """`[task]` with name = "hard_convex"."""

    name: Literal["hard_convex"] = Field("hard_convex", description="kind of task")
    dimension: int = Field(64, ge=1, le=1_000_000, description="number of parameters")
    power: float = Field(1.0, ge=0, description="coordinate i has the curvature i^-power")
    asymmetry: float = Field(
        0.2,
        gt=0,
        le=1,
        description="curvature below the optimum, as a share of the curvature above it",
    )
    noise: float = Field(1.0, ge=0, description="norm of the additive gradient noise")
    noise_power: float = Field(
        0.0,
        ge=0,
        description="the noise of coordinate i is proportional to i^-noise_power; with power / 2 "
        "it has the shape of the curvature",
    )
    multiplicative: float = Field(0.5, ge=0, le=1, description="relative noise of each curvature")
    decay: float = Field(
        0.5, ge=0, description="coordinate i of the optimum is proportional to i^-decay"
    )
    radius: float = Field(1.0, ge=0, description="distance from the start to the optimum")

    def make(self, batch_size: int) -> HardConvex:
        return HardConvex(
            self.dimension,
            power=self.power,
            asymmetry=self.asymmetry,
            noise=self.noise,
            noise_power=self.noise_power,
            multiplicative=self.multiplicative,
            decay=self.decay,
            radius=self.radius,
            batch_size=batch_size,
            seed=self.problem_seed,
            dtype=_DTYPES[self.precision],
        )
