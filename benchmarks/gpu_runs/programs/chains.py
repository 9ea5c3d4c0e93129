"""Sequences that a small model learns in seconds: each token has four possible successors."""

import torch
from torch import Tensor

SUCCESSORS = 4


def chains(count: int, length: int, vocabulary: int, *, seed: int) -> Tensor:
    """Return `count` sequences; all seeds have the same successors."""
    generator = torch.Generator().manual_seed(0)
    successors = torch.randint(vocabulary, (vocabulary, SUCCESSORS), generator=generator).numpy()
    generator.manual_seed(seed)
    tokens = torch.randint(vocabulary, (length, count), generator=generator).numpy()
    for place in range(1, length):
        tokens[place] = successors[tokens[place - 1], tokens[place] % SUCCESSORS]
    return torch.from_numpy(tokens.T.copy())
