"""Small samples of a replica, from which the disagreement between distant sites is estimated."""

import torch
from torch import Tensor

from gossamer.core.seeding import torch_stream
from gossamer.training.sharding.tensor import gathered

STRATA, WIDTH = 256, 8  # slices, as a sharded vector would be gathered whole to be indexed
POSITIONS, BUCKETS = 32, 512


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
