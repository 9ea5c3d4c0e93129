"""The disagreement between the workers' replicas.

Where all parameters are at hand, their distance is exact. Between distant sites it is estimated
from *sketches*: small samples of a replica's parameters and predictions.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from gossamer.core.seeding import torch_stream
from gossamer.training.sharding.tensor import gathered

_BLOCK_ELEMENTS = 1 << 20  # fp64 scratch of 8 MB, whatever M and P are
STRATA, WIDTH = 256, 8  # slices, as a sharded vector would be gathered whole to be indexed
POSITIONS, BUCKETS = 32, 512


def worker_mean(parameters: Tensor) -> Tensor:
    """The average model [P] of `parameters` [M, P], in their dtype, summed in fp64.

    Rows that are equal give exactly that row, whatever M is.
    """
    mean = torch.empty_like(parameters[0])
    width = max(1, _BLOCK_ELEMENTS // len(parameters))
    for start in range(0, len(mean), width):
        block = parameters[:, start : start + width].detach().to(torch.float64)
        mean[start : start + width] = block.mean(dim=0)
    return mean


def l2_consensus(parameters: Tensor | Sequence[Tensor]) -> float:
    """Mean over unordered pairs of ||theta_i - theta_j||^2, for `parameters` [M, P] or M of [P].

    By the O(M P) form 2/(M - 1) sum_i ||theta_i - mean||^2, in fp64, a block of columns at a time.
    One worker gives 0. NaN or infinity in the parameters gives NaN: nothing is hidden.
    """
    num_workers = len(parameters)
    numel = len(parameters[0])
    if num_workers < 2:
        return 0.0
    width = max(1, _BLOCK_ELEMENTS // num_workers)
    total = 0.0
    for start in range(0, numel, width):
        columns = [row[start : start + width].detach() for row in parameters]
        block = torch.stack(columns).to(torch.float64)
        total += float((block - block.mean(dim=0)).square_().sum())
    return 2.0 / (num_workers - 1) * total


def sketch_parameters(parameters: Tensor) -> Tensor:
    """Return the same few entries of any vector [P], scaled so that L2 distances are kept."""
    numel = parameters.numel()
    if numel > STRATA * WIDTH:
        room = numel // STRATA - WIDTH + 1
        shifts = torch.randint(room, (STRATA,), generator=torch_stream(0, "sketch"), device="cpu")
        starts = [i * numel // STRATA + shift for i, shift in enumerate(shifts.tolist())]
        parameters = torch.cat([parameters[start : start + WIDTH] for start in starts])
    values = gathered(parameters).detach().cpu().float()
    return values.mul((numel / len(values)) ** 0.5)


def sketch_predictions(log_probs: Tensor) -> Tensor:
    """Return log-probabilities [positions, classes] as probabilities of at most `BUCKETS` classes.

    Merging classes can only lower a JS distance.
    """
    probs = log_probs.cpu().exp()
    if probs.shape[1] <= BUCKETS:
        return probs
    padded = torch.nn.functional.pad(probs, (0, -probs.shape[1] % BUCKETS))
    return padded.view(len(probs), -1, BUCKETS).sum(dim=1)
