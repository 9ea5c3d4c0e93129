"""Published losses of the methods, compared with data parallel training of the same model.

One smooth rule carries them over to a planned run. DiLoCo's extra loss is a power law in the inner
steps and the workers, through three runs of arXiv:2606.22768. Another method's is a multiple of
that, as in the papers that compare the two. A method without such evidence gets no estimate.

Extra loss becomes extra tokens by the published fits of the Chinchilla scaling law. A model of N
parameters has the loss `E + A / N^alpha + B / D^beta` after D tokens. A method whose loss is higher
by some share needs more tokens for the same loss; the two fits give a range.
"""

import math
from dataclasses import dataclass
from functools import cache
from typing import Any

from gossamer.core.units import Range, format_count

INNER_STEPS_MAX = 1500
WORKERS_MAX = 48
"""The limits of the rule: half again as much as in any published run."""

INT4_INCREASE = 0.0009  # arXiv:2604.21428, for outer gradients

LIKE_DILOCO = {
    "decoupled_diloco": "arXiv:2604.21428 compares benchmark scores: 54.4 against data parallel's "
    "55.1 after 26B tokens, and 64.9 against 64.5 after 1.3T (2B parameters, H = 24)"
}
"""The evidence for methods that are planned with DiLoCo's loss, as their papers compare none."""

_PUBLISHED_STEPS = 10e9 / (512 * 1024)  # of the runs behind the power law
_SHORT_STEPS_MAX = 4800  # about a quarter of that
# In a run with enough rounds, still fewer inner steps are not assumed to lower the loss.
_INNER_STEPS_MIN, _ROUNDS_ENOUGH = 15, 100
_ABOUT = 1.5  # a published run with 8 workers speaks for 12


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


@dataclass(frozen=True, slots=True)
class Published:
    """One published run.

    Args:
        method: name of the method or preset.
        parameters, workers, inner_steps: P, M and H.
        increase: validation loss above data parallel's, as a share of it.
        source: arXiv identifier.
        tokens: the number of tokens that it was trained on.
    """

    method: str
    parameters: float
    workers: int
    inner_steps: int
    increase: float
    source: str
    tokens: float = 10e9

    @property
    def token_factors(self) -> Range:
        """Return the factor on its tokens with which this run would reach data parallel's loss.

        A plan takes over this factor and not `increase`: from 10B to 30B tokens the increases of
        arXiv:2606.22768 fall by about a quarter, while these factors stay within 10 %.
        """
        return token_factors(self.increase, self.parameters, self.tokens)

    def covers(self, workers: int, inner_steps: float) -> bool:
        """Return whether this run had about as many workers and inner steps, or more."""
        return workers <= _ABOUT * self.workers and inner_steps <= _ABOUT * self.inner_steps

    def distance(self, parameters: float, workers: int, inner_steps: int) -> float:
        """Return how far its settings are from these, in factors; the size counts half."""
        size = abs(math.log(parameters / self.parameters)) / 2
        rest = ((workers, self.workers), (inner_steps, self.inner_steps))
        return size + sum(abs(math.log(wanted / found)) for wanted, found in rest)

    def __str__(self) -> str:
        return (
            f"{self.increase:+.1%} ({format_count(self.parameters)}, {format_count(self.tokens)} "
            f"tokens, {self.workers} workers, H = {self.inner_steps}, arXiv:{self.source})"
        )

    def as_json(self) -> dict[str, Any]:
        """Return the fields for JSON output."""
        return {
            "loss_increase": self.increase,
            "parameters": self.parameters,
            "tokens": self.tokens,
            "workers": self.workers,
            "inner_steps": self.inner_steps,
            "source": f"arXiv:{self.source}",
        }


def _by_loss(
    paper: tuple[str, float, float], workers: int, inner_steps: int, baseline: float, **found: float
) -> list[Published]:
    """Return entries from validation losses and data parallel's.

    Args:
        paper: the arXiv identifier, and the parameters and tokens of its runs.
    """
    source, parameters, tokens = paper
    return [
        Published(method, parameters, workers, inner_steps, loss / baseline - 1, source, tokens)
        for method, loss in found.items()
    ]


def _by_perplexity(
    workers: int, inner_steps: int, baseline: float, **found: float
) -> list[Published]:
    """Return entries of Factored Gossip DiLoCo's paper, whose loss is the log perplexity."""
    losses = {name.replace("__", "-"): math.log(value) for name, value in found.items()}
    return _by_loss(_FACTORED_GOSSIP, workers, inner_steps, math.log(baseline), **losses)


# Some of this paper's runs go on to 30B tokens, but only at 10B can all be compared.
_FACTORED_GOSSIP = ("2606.22768", 1.5e9, 10e9)
_GASLOC_LARGE = ("2606.11081", 551e6, 11.02e9)
_GASLOC_SMALL = ("2606.11081", 134e6, 2.68e9)

PUBLISHED: tuple[Published, ...] = (
    *_by_perplexity(8, 100, 17.53, diloco=18.65, GlobalM1LocalM2=18.80, LocalM1M2=19.37),
    *_by_perplexity(8, 100, 17.53, GlobalM1=19.42, GlobalM1LocalM2__subset=19.15),
    *_by_perplexity(8, 500, 17.53, diloco=22.67),
    *_by_perplexity(8, 1000, 17.53, diloco=28.17),
    *_by_perplexity(16, 100, 17.22, diloco=19.99, LocalM1M2=22.24),
    *_by_loss(_GASLOC_LARGE, 8, 30, 2.64, diloco=2.64, gasloc=2.64),
    *_by_loss(_GASLOC_LARGE, 16, 30, 2.64, diloco=2.67, gasloc=2.72),
    *_by_loss(_GASLOC_LARGE, 16, 1, 2.64, gasloc=2.69),
    *_by_loss(_GASLOC_SMALL, 32, 30, 3.18, diloco=3.53, gasloc=3.62),
    *_by_loss(_GASLOC_SMALL, 32, 1, 3.18, gasloc=3.28),
    *_by_loss(("2508.15706", 512e6, 10e9), 8, 15, 2.69, sparseloco=2.70),  # k = 128
    # 20 tokens for each parameter.
    Published("diloco", 2.4e9, 2, 30, -0.001, "2503.09799", 48e9),
    Published("diloco", 2.4e9, 4, 30, 0.003, "2503.09799", 48e9),
    Published("diloco", 2.4e9, 8, 30, 0.011, "2503.09799", 48e9),
)
"""The published runs, by method."""

METHODS_WITH_LOSSES = ("data_parallel", *dict.fromkeys(found.method for found in PUBLISHED))


def is_long(num_steps: float) -> bool:
    """Return whether a run is long enough for the published ones to speak for the default."""
    return num_steps > _SHORT_STEPS_MAX


def _diloco_increase(workers: int, inner_steps: float) -> float:
    """Return DiLoCo's extra loss by the power law; it is 0 for one worker."""
    runs = {(p.workers, p.inner_steps): p.increase for p in PUBLISHED if p.method == "diloco"}
    base = runs[8, 100]
    by_steps = math.pow(inner_steps / 100, math.log(runs[8, 1000] / base, 10))
    by_workers = math.pow((workers - 1) / 7, math.log(runs[16, 100] / base, 15 / 7))
    return base * by_steps * by_workers


@cache
def loss_multiple(method: str) -> float | None:
    """Return a method's extra loss as a multiple of DiLoCo's; None: there is no evidence.

    It is at least 1: single runs do not show that a method learns more by sending less.
    """
    own = [p for p in PUBLISHED if p.method == method and p.inner_steps >= _INNER_STEPS_MIN]
    if not own:
        return 1.0 if method in LIKE_DILOCO else None
    beside = {
        (p.source, p.workers, p.inner_steps): p.increase for p in PUBLISHED if p.method == "diloco"
    }
    diloco = sum(
        beside.get((p.source, p.workers, p.inner_steps), _diloco_increase(p.workers, p.inner_steps))
        for p in own
    )
    return max(1.0, sum(p.increase for p in own) / diloco)


def loss_increase(method: str, workers: int, inner_steps: float, num_steps: float) -> float | None:
    """Return a run's estimated loss above data parallel's, as a share; None: there is no evidence.

    A run that is shorter than the published ones counts like one of them with as many rounds.
    """
    multiple = loss_multiple(method)
    if multiple is None or workers > WORKERS_MAX or inner_steps > INNER_STEPS_MAX:
        return None
    steps = max(inner_steps, min(_INNER_STEPS_MIN, num_steps / _ROUNDS_ENOUGH))
    return multiple * _diloco_increase(workers, steps * max(1.0, _PUBLISHED_STEPS / num_steps))


def extra_token_factors(increase: float) -> Range:
    """Return the factor on the tokens that closes a `loss_increase` at the power law's scale."""
    return token_factors(increase, *_FACTORED_GOSSIP[1:])


def nearest_published(
    method: str, parameters: float, workers: int, inner_steps: int
) -> Published | None:
    """Return the published run of a method that is nearest to these settings; None: there is none.

    A run that covers the settings is preferred to a nearer one that does not.
    """
    own = [found for found in PUBLISHED if found.method == method]

    def rank(found: Published) -> tuple[bool, float]:
        is_uncovered = not found.covers(workers, inner_steps)
        return is_uncovered, found.distance(parameters, workers, inner_steps)

    return min(own, key=rank, default=None)
