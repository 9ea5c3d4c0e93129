"""Convex problems whose smoothness, noise and optimum are known, so that the excess loss is exact.

`HardConvex` is an endless stream on which each term of the convergence theorems matters: gradient
descent needs all its rounds, local steps are biased, and the noise has an additive and a
multiplicative part.

Least squares and logistic regression draw from a finite set of samples, with replacement. The loss
F is the mean over the set, so smoothness, noise and optimum are computed, not assumed: the optimum
to machine precision, and with it the excess loss of any point.

All workers see the same distribution. The noise of a step is a function of (seed, worker, step),
drawn in blocks, so that a simulated run and a vectorised loop see the same.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable

import torch
from torch import Tensor, nn

from gossamer.core.checks import check_not_negative, check_positive
from gossamer.core.seeding import torch_stream
from gossamer.errors import ConfigError
from gossamer.tasks.toy import Vector
from gossamer.training.devices import to_host

BLOCK_STEPS = 64  # steps of a worker whose noise is drawn at a time
_NEWTON_STEPS_MAX = 200


class Convex[B](ABC):
    """A convex loss F of one weight vector [N], zero at first, and what is known about it.

    Attributes:
        optimum: w*, fp64 [N].
        optimal_loss: F(w*).
        distance: |w*|, as all runs start at zero.
        smoothness: L, the Lipschitz constant of F's gradient.
        noise_at_optimum: sqrt(E |g(w*)|^2) of one sample's gradient.
    """

    unit = "samples"
    optimum: Tensor
    optimal_loss: float
    smoothness: float
    noise_at_optimum: float

    def __init__(
        self, num_parameters: int, *, batch_size: int, seed: int, dtype: torch.dtype
    ) -> None:
        check_positive({"num_parameters": num_parameters, "batch_size": batch_size})
        self.num_parameters = num_parameters
        self.batch_size = batch_size
        self.seed = seed
        self.noise_seed = seed
        self.dtype = dtype

    @property
    def units_per_batch(self) -> int:
        """Samples in one training batch."""
        return self.batch_size

    @property
    def distance(self) -> float:
        """Return the distance from the start to the optimum."""
        return float(self.optimum.norm())

    def build(self) -> Vector:
        """The vector w, zero at first."""
        return Vector(self.num_parameters, self.dtype)

    def prepare(self, *, num_workers: int, seed: int, num_steps: int) -> None:
        """Seed the noise with the run's seed; the problem keeps its own seed."""
        self.noise_seed = seed

    @abstractmethod
    def train_batch(self, worker: int, step: int) -> B:
        """Return the random part of a worker's step."""

    @abstractmethod
    def eval_batches(self) -> list[B]:
        """Return one batch, on which `loss` is F itself."""

    @abstractmethod
    def loss(self, model: nn.Module, batch: B) -> Tensor:
        """Mean loss over a batch."""

    @abstractmethod
    def excess_loss(self, points: Tensor) -> Tensor:
        """F(w) - F(w*) of each of `points` [..., N], fp64 [...]."""

    def metrics(self, model: nn.Module, batch: B) -> dict[str, float]:
        """The excess loss, in fp64 whatever the model's precision is."""
        weight: Tensor = model()
        return {"excess_loss": float(self.excess_loss(to_host(weight.detach())))}


class Blocks[B]:
    """The latest block of each worker's draws; a block is drawn again when it is asked for again.

    Args:
        draw: (seed, worker, block index) -> the draws of its `BLOCK_STEPS` steps.
    """

    def __init__(self, draw: Callable[[int, int, int], B]) -> None:
        self._draw = draw
        self._kept: dict[int, tuple[tuple[int, int], B]] = {}

    def at(self, seed: int, worker: int, step: int) -> tuple[B, int]:
        """Return the block that holds `step`, and the step's offset in it."""
        index, offset = divmod(step, BLOCK_STEPS)
        kept = self._kept.get(worker)
        if kept is None or kept[0] != (seed, index):
            kept = self._kept[worker] = ((seed, index), self._draw(seed, worker, index))
        return kept[1], offset


class HardConvex(Convex[tuple[Tensor, Tensor]]):
    """F(w) = sum_i h_i phi(w_i - w*_i), where phi bends less on one side of the optimum.

        phi(u) = u^2 / 2 for u >= 0,  asymmetry u^2 / 2 for u < 0,     h_i = i^-power

    A sample adds noise to the gradient and scales it coordinate by coordinate:

        g_i(w) = (1 + multiplicative e_i) h_i phi'(w_i - w*_i) + noise s_i x_i,
        e_i = -1 or 1,  x_i standard normal, all independent;  s_i ~ i^-noise_power, |s| = 1

    so each sample's loss is convex, its gradient is (1 + multiplicative) Lipschitz, and both the
    variance of the gradient and that of the curvature are bounded, as the theorems assume. As the
    optimum's coordinates fall like i^-decay, plain gradient descent of rate 1 converges like
    R^-(1 + (2 decay - 1) / power): with decay = 1/2, like 1/R, until R^(1/power) reaches N. With
    asymmetry below 1 the mean of workers' local steps is biased against the step of their mean.

    Args:
        num_parameters: N.
        power: the decay exponent of the curvatures.
        asymmetry: curvature below the optimum as a share of that above, in (0, 1].
        noise: sqrt(E |.|^2) of the additive part.
        noise_power: how the additive part falls over the coordinates. With power / 2 its
            covariance is proportional to the curvature, as it is in regression; with 0 it is white.
        multiplicative: relative standard deviation of each curvature, in [0, 1].
        decay: the decay exponent of the optimum's coordinates, of random signs, scaled to |w*| =
            `radius`.
        radius: |w*|, the distance from the start.
        batch_size: samples in a batch.
        seed: the random seed of the optimum's signs; and of the noise until `prepare` is called.
        dtype: the number type of the model, fp32 or fp64.

    A batch is (scales [N], shifts [N]): the means over its samples of 1 + multiplicative e and of
    the additive part.
    """

    def __init__(
        self,
        num_parameters: int = 64,
        *,
        power: float = 1.0,
        asymmetry: float = 0.2,
        noise: float = 1.0,
        noise_power: float = 0.0,
        multiplicative: float = 0.5,
        decay: float = 0.5,
        radius: float = 1.0,
        batch_size: int = 1,
        seed: int = 0,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        super().__init__(num_parameters, batch_size=batch_size, seed=seed, dtype=dtype)
        check_not_negative({"power": power, "noise": noise, "decay": decay, "radius": radius})
        check_not_negative({"noise_power": noise_power})
        if not 0 < asymmetry <= 1:
            raise ConfigError(f"asymmetry must be above 0 and at most 1, got {asymmetry}")
        if not 0 <= multiplicative <= 1:
            raise ConfigError(f"multiplicative must be from 0 to 1, got {multiplicative}")
        self.asymmetry = asymmetry
        self.noise = noise
        self.multiplicative = multiplicative
        self.curvature = _power_law(num_parameters, power)  # h, fp64 [N]
        sizes = _power_law(num_parameters, decay)
        coins = torch.randint(
            2, (num_parameters,), generator=torch_stream(seed, "signs"), device="cpu"
        )
        self.optimum = radius * sizes / sizes.norm() * (2 * coins - 1)
        self.optimal_loss = 0.0
        self.smoothness = 1.0
        self.noise_at_optimum = noise
        shape = _power_law(num_parameters, noise_power)
        self._deviations = (noise * shape / shape.norm()).to(dtype)  # of the additive part, [N]
        self._cast = (self.optimum.to(dtype), self.curvature.to(dtype))
        self._blocks = Blocks(self._draw_block)

    def _draw_block(self, seed: int, worker: int, block: int) -> tuple[Tensor, Tensor]:
        """Scales and shifts of the block's steps, each [BLOCK_STEPS, N]."""
        source = torch_stream(seed, "noise", worker, block)
        shape = (BLOCK_STEPS, self.batch_size, self.num_parameters)
        coins = torch.randint(2, shape, generator=source, device="cpu").to(self.dtype)
        scales = 1 + self.multiplicative * (2 * coins - 1).mean(1)
        shifts = torch.randn(shape, generator=source, dtype=self.dtype, device="cpu").mean(1)
        return scales, shifts * self._deviations

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """(scales [N], shifts [N]) of a worker's step."""
        (scales, shifts), offset = self._blocks.at(self.noise_seed, worker, step)
        return scales[offset], shifts[offset]

    def train_batches(self, num_workers: int, first: int, stop: int) -> tuple[Tensor, Tensor]:
        """Return the batches of steps `first` .. `stop` - 1 of all workers, each [M, steps, N].

        The same numbers as `train_batch` gives, for loops that are vectorised over workers.
        """
        blocks = range(first // BLOCK_STEPS, (stop - 1) // BLOCK_STEPS + 1)
        parts: tuple[list[Tensor], list[Tensor]] = ([], [])
        for worker in range(num_workers):
            drawn = [self._draw_block(self.noise_seed, worker, block) for block in blocks]
            for part, values in zip(parts, zip(*drawn, strict=True), strict=True):
                part.append(torch.cat(values)[first - blocks.start * BLOCK_STEPS :][: stop - first])
        return torch.stack(parts[0]), torch.stack(parts[1])

    def eval_batches(self) -> list[tuple[Tensor, Tensor]]:
        """Return one batch without noise, on which the loss is the excess loss."""
        ones = torch.ones(self.num_parameters, dtype=self.dtype, device="cpu")
        return [(ones, torch.zeros_like(ones))]

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """The batch's mean loss, whose gradient `gradient` is."""
        scales, shifts = batch
        optimum, curvature = (constant.to(scales.device) for constant in self._cast)
        away = model() - optimum
        loss: Tensor = (0.5 * scales * curvature * self._bent(away) * away + shifts * away).sum()
        return loss

    def gradient(self, points: Tensor, scales: Tensor, shifts: Tensor) -> Tensor:
        """Gradients at points [..., N] under noise that broadcasts against them; their dtype."""
        optimum, curvature = self.optimum.to(points.dtype), self.curvature.to(points.dtype)
        away = points - optimum
        return scales * curvature * self._bent(away) + shifts

    def excess_loss(self, points: Tensor) -> Tensor:
        """F(w), which is zero at the optimum, of each of `points` [..., N]; fp64 [...]."""
        away = points.to(torch.float64) - self.optimum
        return 0.5 * (self.curvature * self._bent(away) * away).sum(-1)

    def _bent(self, away: Tensor) -> Tensor:
        """phi' of the distances from the optimum."""
        return torch.where(away >= 0, away, self.asymmetry * away)


def _power_law(length: int, power: float) -> Tensor:
    """i^-power for i = 1 .. length, fp64."""
    return torch.arange(1, length + 1, dtype=torch.float64, device="cpu") ** -power


class FiniteSum(Convex[tuple[Tensor, Tensor]]):
    """F(w) = mean_i l(<a_i, w>, y_i) + ridge / 2 |w|^2 over `num_samples` samples (a_i, y_i).

    Features are Gaussian with variance j^-power in coordinate j. A batch is (rows [B, N],
    targets [B]), drawn uniformly with replacement.

    Attributes:
        rows, targets: all samples, fp64 [n, N] and [n].
        sample_smoothness: the largest Lipschitz constant of one sample's gradient.
    """

    sample_smoothness: float

    def __init__(
        self,
        num_parameters: int,
        num_samples: int,
        *,
        power: float,
        ridge: float,
        batch_size: int,
        seed: int,
        dtype: torch.dtype,
    ) -> None:
        super().__init__(num_parameters, batch_size=batch_size, seed=seed, dtype=dtype)
        check_positive({"num_samples": num_samples})
        check_not_negative({"power": power, "ridge": ridge})
        self.num_samples = num_samples
        self.power = power
        self.ridge = ridge
        scales = _power_law(num_parameters, power).sqrt()
        source = torch_stream(seed, "features")
        shape = (num_samples, num_parameters)
        self.rows = torch.randn(shape, generator=source, dtype=torch.float64, device="cpu") * scales
        source = torch_stream(seed, "planted weights")
        planted = torch.randn(num_parameters, generator=source, dtype=torch.float64, device="cpu")
        self.planted = planted / math.sqrt(num_parameters)
        self.targets = self._draw_targets(self.rows @ self.planted)
        self._cast = (self.rows.to(dtype), self.targets.to(dtype))
        self._blocks = Blocks(self._draw_indices)
        self.optimum = self._find_optimum()
        self.optimal_loss = float(self._full_loss(self.optimum))
        curvature = torch.linalg.eigvalsh(self.rows.T @ self.rows / num_samples)
        factor = self._curvature_max()
        self.smoothness = factor * float(curvature.max()) + ridge
        self.sample_smoothness = factor * float(self.rows.pow(2).sum(1).max()) + ridge
        slopes = self._slope(self.rows @ self.optimum, self.targets)
        gradients = slopes[:, None] * self.rows + ridge * self.optimum
        self.noise_at_optimum = float(gradients.pow(2).sum(1).mean().sqrt())

    @abstractmethod
    def _draw_targets(self, clean: Tensor) -> Tensor:
        """Targets [n] for the planted model's outputs [n]."""

    @abstractmethod
    def _sample_losses(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """l(output, target), elementwise."""

    @abstractmethod
    def _slope(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """The derivative of l in the output, elementwise."""

    @abstractmethod
    def _curvature_max(self) -> float:
        """The largest second derivative of l in the output."""

    @abstractmethod
    def _find_optimum(self) -> Tensor:
        """w*, fp64 [N]."""

    def _draw_indices(self, seed: int, worker: int, block: int) -> Tensor:
        return torch.randint(
            self.num_samples,
            (BLOCK_STEPS, self.batch_size),
            generator=torch_stream(seed, "samples", worker, block),
            device="cpu",
        )

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """(rows [B, N], targets [B])."""
        block, offset = self._blocks.at(self.noise_seed, worker, step)
        chosen = block[offset]
        rows, targets = self._cast
        return rows[chosen], targets[chosen]

    def eval_batches(self) -> list[tuple[Tensor, Tensor]]:
        """Return all samples as one batch."""
        return [self._cast]

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Mean loss over the batch, with the ridge."""
        rows, targets = batch
        weight: Tensor = model()
        loss: Tensor = self._sample_losses(rows @ weight, targets).mean()
        return loss + 0.5 * self.ridge * (weight**2).sum() if self.ridge else loss

    def _full_loss(self, points: Tensor) -> Tensor:
        """F at points [..., N], in fp64."""
        points = points.to(torch.float64)
        losses = self._sample_losses(points @ self.rows.T, self.targets)
        return losses.mean(-1) + 0.5 * self.ridge * (points**2).sum(-1)

    def full_gradient(self, points: Tensor) -> Tensor:
        """The gradient of F at points [..., N], fp64 of the same shape."""
        points = points.to(torch.float64)
        slopes = self._slope(points @ self.rows.T, self.targets)
        return slopes @ self.rows / self.num_samples + self.ridge * points

    def excess_loss(self, points: Tensor) -> Tensor:
        """F(w) - F(w*) of each of `points` [..., N], fp64 [...]; rounding about 1e-16."""
        return self._full_loss(points) - self.optimal_loss


class LeastSquares(FiniteSum):
    """Linear regression: l(z, y) = 1/2 (z - y)^2, with targets <a, planted> + label noise.

    The optimum solves the normal equations; the excess loss is the quadratic form about it, so
    that it is exact however small.

    Args:
        num_parameters: N.
        num_samples: n, N or more unless there is a ridge.
        label_noise: standard deviation of the targets about the planted model.
        power: features have variance j^-power in coordinate j.
        ridge: weight of 1/2 |w|^2.
        batch_size: samples in a batch.
        seed: the random seed of the problem; and of the order of samples until `prepare` is called.
        dtype: the number type of the model, fp32 or fp64.
    """

    def __init__(
        self,
        num_parameters: int = 32,
        num_samples: int = 1024,
        *,
        label_noise: float = 0.5,
        power: float = 1.0,
        ridge: float = 0.0,
        batch_size: int = 1,
        seed: int = 0,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        check_not_negative({"label_noise": label_noise})
        self.label_noise = label_noise
        if num_samples < num_parameters and not ridge:
            raise ConfigError(
                f"{num_samples} samples do not determine {num_parameters} parameters; give as many "
                f"samples, or a ridge above 0"
            )
        super().__init__(
            num_parameters,
            num_samples,
            power=power,
            ridge=ridge,
            batch_size=batch_size,
            seed=seed,
            dtype=dtype,
        )

    def _draw_targets(self, clean: Tensor) -> Tensor:
        source = torch_stream(self.seed, "label noise")
        noise = torch.randn(clean.shape, generator=source, dtype=torch.float64, device="cpu")
        return clean + self.label_noise * noise

    def _sample_losses(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return 0.5 * (outputs - targets) ** 2

    def _slope(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs - targets

    def _curvature_max(self) -> float:
        return 1.0

    def _find_optimum(self) -> Tensor:
        hessian = self.rows.T @ self.rows / self.num_samples
        identity = torch.eye(self.num_parameters, dtype=torch.float64, device="cpu")
        self._hessian = hessian + self.ridge * identity
        slope = self.rows.T @ self.targets / self.num_samples
        optimum: Tensor = torch.linalg.solve(self._hessian, slope)
        return optimum

    def excess_loss(self, points: Tensor) -> Tensor:
        """1/2 (w - w*)^T H (w - w*) of each of `points` [..., N], fp64 [...]."""
        away = points.to(torch.float64) - self.optimum
        return 0.5 * ((away @ self._hessian) * away).sum(-1)


class LogisticRegression(FiniteSum):
    """l(z, y) = log(1 + exp(-y z)) with labels -1 and 1, drawn from the planted model.

    The optimum is found by Newton's method until the gradient is only rounding error.

    Args:
        num_parameters: N.
        num_samples: n.
        scale: the planted model's outputs have standard deviations of about `scale`; the larger it
            is, the surer are the labels.
        power: features have variance j^-power in coordinate j.
        ridge: weight of 1/2 |w|^2, above 0: data that a plane separates has no optimum without.
        batch_size: samples in a batch.
        seed: the random seed of the problem; and of the order of samples until `prepare` is called.
        dtype: the number type of the model, fp32 or fp64.
    """

    def __init__(
        self,
        num_parameters: int = 32,
        num_samples: int = 1024,
        *,
        scale: float = 2.0,
        power: float = 1.0,
        ridge: float = 1e-3,
        batch_size: int = 1,
        seed: int = 0,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        check_not_negative({"scale": scale})
        if ridge <= 0:
            raise ConfigError(f"ridge must be above 0, got {ridge}")
        self.scale = scale
        super().__init__(
            num_parameters,
            num_samples,
            power=power,
            ridge=ridge,
            batch_size=batch_size,
            seed=seed,
            dtype=dtype,
        )

    def _draw_targets(self, clean: Tensor) -> Tensor:
        spread = float((self.planted**2 * _power_law(self.num_parameters, self.power)).sum().sqrt())
        source = torch_stream(self.seed, "label noise")
        draws = torch.rand(clean.shape, generator=source, dtype=torch.float64, device="cpu")
        probability = torch.sigmoid(clean * (self.scale / spread))
        return torch.where(draws < probability, 1.0, -1.0).to(torch.float64)

    def _sample_losses(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return torch.nn.functional.softplus(-outputs * targets)

    def _slope(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return -targets * torch.sigmoid(-outputs * targets)

    def _curvature_max(self) -> float:
        return 0.25

    def _find_optimum(self) -> Tensor:
        point = torch.zeros(self.num_parameters, dtype=torch.float64, device="cpu")
        identity = torch.eye(self.num_parameters, dtype=torch.float64, device="cpu")
        best, best_norm = point, math.inf
        for _ in range(_NEWTON_STEPS_MAX):
            gradient = self.full_gradient(point)
            norm = float(gradient.norm())
            if norm >= best_norm and best_norm < 1e-12:
                return best  # below this there is only rounding
            if norm < best_norm:
                best, best_norm = point, norm
            probability = torch.sigmoid(self.rows @ point)
            weights = probability * (1 - probability) / self.num_samples
            hessian = self.rows.T @ (weights[:, None] * self.rows) + self.ridge * identity
            point = point - torch.linalg.solve(hessian, gradient)
        raise ConfigError(
            f"no optimum of the logistic regression was found (gradient {best_norm:g}); use a "
            f"larger ridge than {self.ridge:g}"
        )
