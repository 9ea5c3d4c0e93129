"""Intervals cover what they promise, and verdicts follow them."""

import math

import pytest
import torch

from gossamer.report.over_seeds import SeedMean


@pytest.mark.parametrize("seeds", [2, 5, 40])
def test_19_of_20_intervals_hold_the_true_mean(seeds: int) -> None:
    source = torch.Generator().manual_seed(seeds)
    draws = torch.randn(1500, seeds, generator=source, dtype=torch.float64).tolist()
    found = [SeedMean.of(row) for row in draws]
    share = sum(abs(one.mean) <= one.half for one in found) / len(found)
    assert share == pytest.approx(0.95, abs=0.02)  # 3.5 standard errors


def test_differences_are_taken_seed_by_seed() -> None:
    """Seeds that differ much hide nothing that all of them show."""
    hard_and_easy = [1.0, 5.0, 3.0]
    worse = SeedMean.of_difference([1.11, 5.10, 3.09], hard_and_easy)
    assert worse.mean == pytest.approx(0.1) and worse.half < 0.03
    assert worse.verdict(less_is_better=True) == "worse"
    assert worse.verdict(less_is_better=False) == "better"
    assert SeedMean.of_difference([1.2, 4.9, 3.1], hard_and_easy).verdict(less_is_better=True) == (
        "cannot be told apart"
    )


def test_one_seed_or_a_failed_run_tells_nothing() -> None:
    assert SeedMean.of([2.0]) == SeedMean(2.0, math.inf)
    failed = SeedMean.of_difference([math.inf, 1.0], [1.0, 1.0])
    assert failed.verdict(less_is_better=True) == "cannot be told apart"
