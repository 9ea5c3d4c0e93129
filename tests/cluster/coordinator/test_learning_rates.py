"""Learning rates that sites report at different steps."""

import pytest

from gossamer.cluster.coordinator.learning_rates import RateComparison
from gossamer.membership.protocol import UsedRate


@pytest.mark.parametrize(
    ("rate_of", "is_warned"),
    [
        (lambda worker, step, epoch: 0.1 if step > 90 and worker else 1.0, True),
        (lambda worker, step, epoch: 0.1 if step > 90 else 1.0, False),
        (lambda worker, step, epoch: 0.1 if epoch > 2 else 1.0, False),
        (lambda worker, step, epoch: 1 - step / 300, False),
    ],
)
def test_only_a_site_that_missed_a_milestone_is_warned_of(rate_of, is_warned):
    comparison, reports, warnings = RateComparison(), ([], []), []
    for index in range(10):
        for worker, used in enumerate(reports):
            step, epoch = 30.0 * index + worker, index // (1 + worker)
            used.append(UsedRate(step=step, epoch=epoch, rate=rate_of(worker, step, epoch)))
            warnings.append(comparison.warning(worker, used))
    assert sum(map(bool, warnings)) == is_warned
