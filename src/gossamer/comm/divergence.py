"""Distances between the workers' predictions: Jensen-Shannon, base 2.

The exact ones take one fp32 log-softmax [N, V] per worker (N token positions, V classes) on the
same probe batch. A log-probability may be -inf; 0 log 0 counts as 0.

Source: arXiv 2606.22768, published as "Jensen-Shannon distance between the workers' per-token
output distributions"; the base, the square root and the order of the means are reconstructed.

For any vocabulary the distance can be estimated from a few classes of each position. With h the
binary entropy in bits, the divergence of one position is a sum of two halves:

    JSD(p, q) = sum_v p_v g_v / 2 + sum_v q_v g_v / 2,      g_v = 1 - h(p_v / (p_v + q_v)) in [0, 1]

A sample of p's classes estimates the first half, and one of q's the second. They are drawn by
priority sampling, which takes the likely classes for certain and weights the others so that the
estimate has no bias. The likeliest classes alone, or sums over groups of classes, would miss most
of the distance between flat predictions. The estimate's tensors are all in host memory.
"""

import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from gossamer.errors import ConfigError, PayloadCorrupt

_CHUNK_ELEMENTS = 1 << 20  # probabilities of all workers together, in fp64: 8 MB
CLASSES = 15  # sampled at each position
SAMPLE_WIDTH = 2 * CLASSES + 1


def js_distance(log_probs: Sequence[Tensor]) -> float:
    """Mean over tokens, then over unordered pairs of workers, of sqrt(JSD); in [0, 1].

    JSD = KL(p || m)/2 + KL(q || m)/2 with m = (p + q)/2, clamped at 0 before the square root.
    Fewer than two workers give 0.
    """
    num_workers = len(log_probs)
    if num_workers < 2:
        _check(log_probs)
        return 0.0
    matrix = js_distance_matrix(log_probs)
    return float(matrix.sum()) / (num_workers * (num_workers - 1))


def js_distance_matrix(log_probs: Sequence[Tensor]) -> Tensor:
    """Return each pair's mean of sqrt(JSD) over tokens: [M, M], fp64, on the CPU, symmetric."""
    num_workers = len(log_probs)
    sums = torch.zeros(num_workers, num_workers, dtype=torch.float64, device="cpu")
    num_tokens = _check(log_probs)
    for chunk in _chunks(log_probs):
        entropies = [_neg_entropy(p) for p in chunk]
        known: dict[bytes, int] = {}
        kinds = [known.setdefault(p.cpu().numpy().tobytes(), len(known)) for p in chunk]
        for i in range(num_workers):
            for j in range(i + 1, num_workers):
                if kinds[i] == kinds[j]:  # equal bits: the distance is exactly 0
                    continue
                middle = _neg_entropy((chunk[i] + chunk[j]).mul_(0.5))
                jsd = ((entropies[i] + entropies[j]) / 2 - middle) / math.log(2.0)
                sums[i, j] += float(jsd.clamp_(0.0, 1.0).sqrt_().sum())
    return (sums + sums.T) / num_tokens


def js_divergence_mway(log_probs: Sequence[Tensor]) -> float:
    """Mean over tokens of H(mean_i p_i) - mean_i H(p_i), in bits; in [0, log2 M].

    The cheap relative of `js_distance`: O(M) instead of O(M^2), a divergence and not a distance.
    With two workers and one token it is JSD, the square of the distance.
    """
    num_tokens = _check(log_probs)
    total = 0.0
    for chunk in _chunks(log_probs):
        mean = torch.stack(chunk).mean(dim=0)
        within = torch.stack([_neg_entropy(p) for p in chunk]).mean(dim=0)
        gap = (within - _neg_entropy(mean)) / math.log(2.0)
        total += float(gap.clamp_(min=0.0).sum())
    return total / num_tokens


def _neg_entropy(p: Tensor) -> Tensor:
    """sum_v p log p in nats per token: [n, V] -> [n], with 0 log 0 as 0."""
    # Not `xlogy`, which is not vectorised on the CPU.
    return p.clamp(min=torch.finfo(p.dtype).tiny).log_().mul_(p).sum(dim=-1)


def _chunks(log_probs: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Probabilities of all workers, fp64, renormalised, some tokens at a time.

    fp64 because JSD of near-equal predictions is a small difference of large sums: the square
    root of an fp32 rounding error would show as a distance of 1e-3 between equal models.
    Renormalised because an fp32 log-softmax sums to one only to fp32 rounding.
    """
    num_tokens, num_classes = log_probs[0].shape
    step = max(1, _CHUNK_ELEMENTS // (num_classes * len(log_probs)))
    for start in range(0, num_tokens, step):
        piece = [lp[start : start + step].detach().to(torch.float64).exp() for lp in log_probs]
        yield [p.div_(p.sum(dim=-1, keepdim=True)) for p in piece]


def _check(log_probs: Sequence[Tensor]) -> int:
    """The number of tokens; raises `ConfigError` where shapes do not allow a comparison."""
    shapes = [tuple(lp.shape) for lp in log_probs]
    if not shapes or len(shapes[0]) != 2 or any(s != shapes[0] for s in shapes) or 0 in shapes[0]:
        raise ConfigError(
            f"one [tokens, classes] tensor per worker, all of one shape, expected; got {shapes}"
        )
    return shapes[0][0]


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
