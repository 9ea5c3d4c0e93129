"""The properties of the epochs' factor that any fit must have."""

from dataclasses import replace
from itertools import product

import pytest

from gossamer.runtime.performance.epoch_factor import (
    FIT,
    KINDS,
    Fit,
    MergePattern,
    epoch_factors,
    why_unknown,
)

USUAL = MergePattern(sites=4, steps=300, interval=12, size=1)


def test_the_factor_follows_its_formula() -> None:
    fit = Fit(0.1, 0.3, by_sites=1, by_interval=2, by_size=0.25)
    pattern = MergePattern(sites=7, steps=1200, interval=36, size=0.2)
    assert fit.factor(USUAL, "fine-tuning") == pytest.approx(1.1)
    assert fit.factor(pattern, "from scratch") == pytest.approx(1 + 0.3 * 2 * 9 * 2)


@pytest.mark.parametrize("change", [{"sites": 8}, {"interval": 24}, {"size": 0.1}])
def test_more_sites_and_thinner_merges_need_more_epochs(change: dict[str, float]) -> None:
    for kind in KINDS:
        assert FIT.factor(replace(USUAL, **change), kind) > FIT.factor(USUAL, kind)


def test_a_kinds_range_is_narrow_and_part_of_that_for_both() -> None:
    for sites, interval, size, kind in product((2, 8), (3, 24), (0.1, 1), KINDS):
        pattern = replace(USUAL, sites=sites, interval=interval, size=size)
        low, high = epoch_factors(pattern, kind)
        both = epoch_factors(pattern, None)
        assert 1 <= both.low <= low < high <= min(1.6 * low, both.high)


@pytest.mark.parametrize(
    ("change", "word"),
    [
        ({"sites": 32}, "sites"),
        ({"steps": 10}, "under"),
        ({"steps": 1e5}, "over"),
        ({"interval": 200}, "every 200 steps"),
        ({"size": 1e-3}, "links"),
    ],
)
def test_nothing_is_estimated_outside_the_evidence(change: dict[str, float], word: str) -> None:
    pattern = replace(USUAL, **change)
    assert epoch_factors(pattern, None) is None and word in why_unknown(pattern)
