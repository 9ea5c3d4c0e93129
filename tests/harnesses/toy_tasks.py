"""Small problems with known answers, which train in a second."""

import torch
from torch import Tensor, nn

from gossamer.core.checks import check_not_negative, check_positive
from gossamer.core.seeding import torch_stream
from gossamer.errors import ConfigError
from gossamer.tasks.toy import Vector


class Quadratic:
    """Worker m's loss is 1/2 (w - c_m)^T A (w - c_m) with diagonal A, plus <noise, w>.

    Their mean over the workers is 1/2 (w - c)^T A (w - c) + constant with c the mean of the c_m,
    so the optimum is c and the excess loss of w is known exactly. Evaluation gives the excess loss.

    Args:
        num_parameters: N.
        num_workers: M, the number of different c_m.
        seed: the random seed of the optimum, the curvatures and the noise.
        noise: standard deviation of each coordinate of the gradient noise.
        heterogeneity: standard deviation of each coordinate of c_m - c.
        condition: largest curvature over smallest; they run from 1 / condition to 1.
        dtype: fp32 or fp64.
    """

    unit = "samples"
    units_per_batch = 1

    def __init__(
        self,
        num_parameters: int = 16,
        num_workers: int = 8,
        seed: int = 0,
        *,
        noise: float = 0.0,
        heterogeneity: float = 0.0,
        condition: float = 10.0,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        check_positive({"num_parameters": num_parameters, "num_workers": num_workers})
        check_not_negative({"noise": noise, "heterogeneity": heterogeneity})
        if condition < 1:
            raise ConfigError(f"condition must be at least 1, got {condition}")
        self.num_parameters = num_parameters
        self.num_workers = num_workers
        self.seed = seed
        self.noise = noise
        self.dtype = dtype
        generator = torch_stream(seed, "optimum")
        shifts = _normal(generator, dtype, num_workers, num_parameters)
        shifts = heterogeneity * (shifts - shifts.mean(0))
        # c, [N]
        self.optimum = _normal(generator, dtype, num_parameters)
        self.optima = self.optimum + shifts  # c_m, [M, N]
        exponents = torch.rand(
            num_parameters, generator=torch_stream(seed, "curvature"), dtype=dtype, device="cpu"
        )
        self.curvature = condition ** (-exponents)  # the diagonal of A, [N]

    def build(self) -> Vector:
        """The vector w, zero at first."""
        return Vector(self.num_parameters, self.dtype)

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """(c_m, noise), both [N]."""
        return self.optima[worker % self.num_workers], self.noise_at(worker, step)

    def noise_at(self, worker: int, step: int) -> Tensor:
        """Return the noise that is added to the gradient of a worker's step, [N]."""
        if self.noise == 0:
            return torch.zeros(self.num_parameters, dtype=self.dtype, device="cpu")
        generator = torch_stream(self.seed, "noise", worker, step)
        values = _normal(generator, self.dtype, self.num_parameters)
        return self.noise * values

    def eval_batches(self) -> list[tuple[Tensor, Tensor]]:
        """(c, no noise): the loss on it is the excess loss."""
        return [(self.optimum, torch.zeros_like(self.optimum))]

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """1/2 (w - centre)^T A (w - centre) + <noise, w>."""
        centre, noise = batch
        weight: Tensor = model()
        curvature = self.curvature.to(weight.device)
        loss: Tensor = 0.5 * (curvature * (weight - centre) ** 2).sum()
        return loss + (noise * weight).sum()

    def excess_loss(self, weight: Tensor) -> Tensor:
        """Mean loss of the workers at `weight` [..., N] above its least value."""
        return 0.5 * (self.curvature * (weight - self.optimum) ** 2).sum(-1)


class TinyMLP:
    """Regression on a random teacher: a two-layer tanh network, so no identity holds by linearity.

    Args:
        num_inputs: inputs x, standard normal.
        num_hidden: units of the student; the teacher has as many.
        num_outputs: outputs; read as logits, they are the predictions.
        batch_size: samples in a batch.
        seed: the random seed of the teacher and the data.
        noise: standard deviation added to the targets.
        dtype: fp32 or fp64.
    """

    unit = "samples"

    def __init__(
        self,
        num_inputs: int = 6,
        num_hidden: int = 16,
        num_outputs: int = 4,
        *,
        batch_size: int = 16,
        seed: int = 0,
        noise: float = 0.1,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        check_positive(
            {"num_inputs": num_inputs, "num_hidden": num_hidden, "num_outputs": num_outputs}
        )
        check_positive({"batch_size": batch_size})
        check_not_negative({"noise": noise})
        self.sizes = (num_inputs, num_hidden, num_outputs)
        self.batch_size = batch_size
        self.seed = seed
        self.noise = noise
        self.dtype = dtype
        generator = torch_stream(seed, "teacher")
        self.inner = _normal(generator, dtype, num_inputs, num_hidden)
        self.outer = _normal(generator, dtype, num_hidden, num_outputs)
        self.outer /= num_hidden**0.5

    @property
    def units_per_batch(self) -> int:
        """Samples in one training batch."""
        return self.batch_size

    def build(self) -> nn.Sequential:
        """The student, with torch's own initialisation."""
        num_inputs, num_hidden, num_outputs = self.sizes
        return nn.Sequential(
            nn.Linear(num_inputs, num_hidden, dtype=self.dtype),
            nn.Tanh(),
            nn.Linear(num_hidden, num_outputs, dtype=self.dtype),
        )

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
        """(inputs [B, num_inputs], targets [B, num_outputs])."""
        return self._samples(self.batch_size, torch_stream(self.seed, "inputs", worker, step))

    def eval_batches(self) -> list[tuple[Tensor, Tensor]]:
        """Four fixed batches of 64 samples."""
        return [self._samples(64, torch_stream(self.seed, "held out", index)) for index in range(4)]

    def probe_batch(self) -> tuple[Tensor, Tensor]:
        """The first evaluation batch."""
        return self.eval_batches()[0]

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Half the mean squared error."""
        inputs, targets = batch
        loss: Tensor = 0.5 * ((model(inputs) - targets) ** 2).mean()
        return loss

    def predict(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Outputs as logits, fp32 [B, num_outputs]."""
        logits: Tensor = model(batch[0])
        return logits.float()

    def _samples(self, count: int, generator: torch.Generator) -> tuple[Tensor, Tensor]:
        inputs = _normal(generator, self.dtype, count, self.sizes[0])
        clean = torch.tanh(inputs @ self.inner) @ self.outer
        errors = _normal(generator, self.dtype, *clean.shape)
        return inputs, clean + self.noise * errors


def _normal(generator: torch.Generator, dtype: torch.dtype, *shape: int) -> Tensor:
    return torch.randn(shape, generator=generator, dtype=dtype, device="cpu")
