"""An estimate of the JS distance from a few classes of each position, for any vocabulary.

With h the binary entropy in bits, the divergence of one position is a sum of two halves:

    JSD(p, q) = sum_v p_v g_v / 2 + sum_v q_v g_v / 2,      g_v = 1 - h(p_v / (p_v + q_v)) in [0, 1]

A sample of p's classes estimates the first half, and one of q's the second. They are drawn by
priority sampling, which takes the likely classes for certain and weights the others so that the
estimate has no bias. The likeliest classes alone, or sums over groups of classes, would miss most
of the distance between flat predictions. All tensors are in host memory.
"""

import math

import torch
from torch import Tensor

from gossamer.errors import PayloadCorrupt

CLASSES = 15  # sampled at each position
SAMPLE_WIDTH = 2 * CLASSES + 1


def sample_classes(log_probs: Tensor, generator: torch.Generator) -> Tensor:
    """Return a sample of fp32 `log_probs` [N, V > CLASSES], as int32 [N, SAMPLE_WIDTH].

    A row has the classes of the highest priority p / uniform, and then the bits of the logarithms
    of their probabilities and of the next priority.
    """
    num_positions, num_classes = log_probs.shape
    uniform = 1 - torch.rand(num_classes + num_positions, generator=generator, device="cpu")
    noise = uniform.float().log_()  # each position takes another window of it
    rows = []
    for position, row in enumerate(log_probs):
        priorities, classes = (row - noise[position : position + num_classes]).topk(CLASSES + 1)
        values = torch.cat([row[classes[:-1]], priorities[-1:]])
        rows.append(torch.cat([classes[:-1].int(), values.view(torch.int32)]))
    return torch.stack(rows)


def half_divergences(sample: Tensor, log_probs: Tensor) -> Tensor:
    """Return the half of each position's JSD that a peer's sample estimates, fp32 [N].

    Raises `PayloadCorrupt` if the sample has classes that `log_probs` [N, V] lacks.
    """
    classes = sample[:, :CLASSES].long()
    if classes.min() < 0 or classes.max() >= log_probs.shape[1]:
        raise PayloadCorrupt(f"a peer predicts other classes than the {log_probs.shape[1]} here")
    values = sample[:, CLASSES:].view(torch.float32).double().exp()
    p, next_priority = values[:, :-1], values[:, -1:]
    q = log_probs.gather(1, classes).double().exp()
    share = torch.where(p == q, 0.5, p / (p + q))  # both may be 0
    gaps = (torch.xlogy(share, 2 * share) + torch.xlogy(1 - share, 2 - 2 * share)) / math.log(2)
    return (torch.maximum(p, next_priority) * gaps / 2).sum(dim=1).float()


def distance_of_halves(first: Tensor, second: Tensor) -> float:
    """Return the JS distance of two workers from their `half_divergences`, in either order."""
    return float((first + second).double().clamp_(0, 1).sqrt_().mean())
