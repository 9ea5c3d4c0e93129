"""A model that is one vector, and the problem of pure noise on it, whose answers are known."""

import torch
from torch import Tensor, nn

from gossamer.core.checks import check_not_negative, check_positive
from gossamer.core.seeding import torch_stream


class Vector(nn.Module):
    """A model that is nothing but one weight vector [N], zero at first."""

    def __init__(self, num_parameters: int, dtype: torch.dtype) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(num_parameters, dtype=dtype))

    def forward(self) -> Tensor:
        return self.weight


class PureNoise:
    """No signal: the gradient is Gaussian with variance sigma^2 per coordinate, whatever w is.

    Independent over workers, steps and coordinates. Workers that take H plain steps of rate eta
    from a common point are then 2 eta^2 sigma^2 H N apart in mean squared distance: the unit of
    the consensus bound of Factored Gossip DiLoCo.

    Args:
        num_parameters: N.
        sigma: standard deviation of each coordinate.
        seed: the random seed of the noise.
        dtype: fp32 or fp64.
    """

    unit = "samples"
    units_per_batch = 1

    def __init__(
        self,
        num_parameters: int = 1000,
        sigma: float = 1.0,
        seed: int = 0,
        *,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        check_positive({"num_parameters": num_parameters})
        check_not_negative({"sigma": sigma})
        self.num_parameters = num_parameters
        self.sigma = sigma
        self.seed = seed
        self.dtype = dtype

    def build(self) -> Vector:
        """The vector w, zero at first."""
        return Vector(self.num_parameters, self.dtype)

    def train_batch(self, worker: int, step: int) -> Tensor:
        """The gradient of this worker's step, [N]."""
        generator = torch_stream(self.seed, "noise", worker, step)
        return self.sigma * _normal(generator, self.dtype, self.num_parameters)

    def eval_batches(self) -> list[Tensor]:
        """One batch of zeros: the loss is zero everywhere."""
        return [torch.zeros(self.num_parameters, dtype=self.dtype, device="cpu")]

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        """<noise, w>, whose gradient is the noise."""
        loss: Tensor = (batch * model()).sum()
        return loss


def _normal(generator: torch.Generator, dtype: torch.dtype, *shape: int) -> Tensor:
    return torch.randn(shape, generator=generator, dtype=dtype, device="cpu")
