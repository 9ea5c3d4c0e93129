"""The loss that progress lines show."""

import math

from gossamer.runtime.progress import RecentLoss


def test_it_is_the_mean_of_the_last_ten_steps_or_a_few_more() -> None:
    recent = RecentLoss()
    assert recent.mean() is None
    recent.add(math.nan, 90)
    assert recent.mean() is None
    for mean in (9.0, 3.0, 2.0, 1.0):
        recent.add(4 * mean, 4)
    assert recent.mean() == 2.0
