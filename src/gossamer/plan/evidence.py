"""Published losses of the methods, compared with data parallel training of the same model.

Nothing here is computed by Gossamer or guessed: a method without an entry has no published loss of
a language model that could be compared.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from gossamer.utils.units import format_count

_ABOUT = 1.5  # a published run with 8 workers speaks for 12


@dataclass(frozen=True, slots=True)
class Published:
    """One published run.

    Args:
        method: name of the method or preset.
        parameters, workers, inner_steps: P, M and H.
        increase: validation loss above data parallel's, as a share of it.
        source: arXiv identifier.
    """

    method: str
    parameters: float
    workers: int
    inner_steps: int
    increase: float
    source: str

    def covers(self, workers: int, inner_steps: int) -> bool:
        """Return whether this run had about as many workers and inner steps, or more."""
        return workers <= _ABOUT * self.workers and inner_steps <= _ABOUT * self.inner_steps

    def distance(self, parameters: float, workers: int, inner_steps: int) -> float:
        """Return how far its settings are from these, in factors; the size counts half."""
        size = abs(math.log(parameters / self.parameters)) / 2
        rest = ((workers, self.workers), (inner_steps, self.inner_steps))
        return size + sum(abs(math.log(wanted / found)) for wanted, found in rest)

    def __str__(self) -> str:
        size = format_count(self.parameters)
        return (
            f"{self.increase:+.1%} ({size}, {self.workers} workers, H = {self.inner_steps}, "
            f"arXiv:{self.source})"
        )

    def as_json(self) -> dict[str, Any]:
        """Return the fields for JSON output."""
        return {
            "loss_increase": self.increase,
            "parameters": self.parameters,
            "workers": self.workers,
            "inner_steps": self.inner_steps,
            "source": f"arXiv:{self.source}",
        }


def _by_loss(
    source: str, parameters: float, workers: int, inner_steps: int, baseline: float, **found: float
) -> list[Published]:
    """Return entries from validation losses and data parallel's."""
    return [
        Published(method, parameters, workers, inner_steps, loss / baseline - 1, source)
        for method, loss in found.items()
    ]


def _by_perplexity(
    workers: int, inner_steps: int, baseline: float, **found: float
) -> list[Published]:
    """Return entries of Factored Gossip DiLoCo's paper, whose loss is the log perplexity."""
    losses = {name.replace("__", "-"): math.log(value) for name, value in found.items()}
    size = 1.5e9
    return _by_loss("2606.22768", size, workers, inner_steps, math.log(baseline), **losses)


PUBLISHED: tuple[Published, ...] = (
    # 30B tokens where they were published, else 10B.
    *_by_perplexity(
        8, 100, 14.85, diloco=15.52, GlobalM1LocalM2=15.60, LocalM1M2=15.83, GlobalM1=15.91
    ),
    *_by_perplexity(8, 100, 17.53, GlobalM1LocalM2__subset=19.15),
    *_by_perplexity(8, 500, 17.53, diloco=22.67),
    *_by_perplexity(8, 1000, 17.53, diloco=28.17),
    *_by_perplexity(16, 100, 17.22, diloco=19.99, LocalM1M2=22.24),
    *_by_loss("2606.11081", 551e6, 8, 30, 2.64, diloco=2.64, gasloc=2.64),
    *_by_loss("2606.11081", 551e6, 16, 30, 2.64, diloco=2.67, gasloc=2.72),
    *_by_loss("2606.11081", 551e6, 16, 1, 2.64, gasloc=2.69),
    *_by_loss("2606.11081", 134e6, 32, 30, 3.18, diloco=3.53, gasloc=3.62),
    *_by_loss("2606.11081", 134e6, 32, 1, 3.18, gasloc=3.28),
    Published("diloco", 2.4e9, 2, 30, -0.001, "2503.09799"),
    Published("diloco", 2.4e9, 4, 30, 0.003, "2503.09799"),
    Published("diloco", 2.4e9, 8, 30, 0.011, "2503.09799"),
)
"""The published runs, by method."""

METHODS_WITH_LOSSES = ("data_parallel", *dict.fromkeys(found.method for found in PUBLISHED))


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
