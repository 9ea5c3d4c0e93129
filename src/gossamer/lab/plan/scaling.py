"""Extra loss as extra tokens, by the published fits of the Chinchilla scaling law.

A model of N parameters has the loss `E + A / N^alpha + B / D^beta` after D tokens. A method whose
loss is higher by some share needs more tokens for the same loss; the two fits give a range.
"""

import math
from dataclasses import dataclass

from gossamer.core.units import Range


@dataclass(frozen=True, slots=True)
class ScalingLaw:
    """One fit: E, A, alpha, B and beta."""

    floor: float
    size_scale: float
    size_exponent: float
    token_scale: float
    token_exponent: float

    def token_factor(self, increase: float, parameters: float, tokens: float) -> float:
        """Return the factor on the tokens that makes up for a loss that is `increase` higher.

        Infinite where even endless training leaves more loss. Never below 1: a single published run
        is no reason to train on fewer tokens.
        """
        limit = self.floor + self.size_scale / math.pow(parameters, self.size_exponent)
        reducible = self.token_scale / math.pow(tokens, self.token_exponent)
        allowed = (limit + reducible) / (1 + increase) - limit
        if allowed <= 0:
            return math.inf
        return math.pow(reducible / allowed, 1 / self.token_exponent) if increase > 0 else 1.0


LAWS = (
    ScalingLaw(1.69, 406.4, 0.34, 410.7, 0.28),  # Hoffmann et al. 2022, arXiv:2203.15556
    ScalingLaw(1.8172, 482.01, 0.3478, 2085.43, 0.3658),  # Besiroglu et al. 2024, arXiv:2404.10102
)


def token_factors(increase: float, parameters: float, tokens: float) -> Range:
    """Return the range of `ScalingLaw.token_factor` over the fits."""
    factors = [law.token_factor(increase, parameters, tokens) for law in LAWS]
    return Range(min(factors), max(factors))
