"""Learning rates that sites report at different steps."""

import pytest

from gossamer.cluster.coordinator.monitoring.adviser import RateComparison
from gossamer.runtime.membership.protocol import UsedRate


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
            used.append(UsedRate(step=step, epoch=epoch, rates=(rate_of(worker, step, epoch),)))
            warnings.append(comparison.warning(worker, used))
    assert sum(map(bool, warnings)) == is_warned


def first_warning(rates_of, *, is_exact=True, offset=1):
    """Report ten rounds of two sites, the second of which is `offset` steps later in each."""
    comparison = RateComparison()
    for index in range(10):
        for worker in range(2):
            step = 30.0 * index + worker * offset
            used = UsedRate(step=step, rates=rates_of(worker, step), is_exact=is_exact)
            if text := comparison.warning(worker, [used]):
                return text
    return None


@pytest.mark.parametrize("offset", [0, 1])
def test_a_later_group_is_compared_and_named(offset):
    text = first_warning(lambda worker, step: (1.0, 0.5, 0.1 + worker), offset=offset)
    assert "parameter group 2" in text and "1.1" in text and "0.1" in text


def test_sites_with_other_groups_compare_only_the_first():
    assert not first_warning(lambda worker, step: [(1.0, 0.2), (1.0, 0.5, 0.2)][worker])
    assert first_warning(lambda worker, step: (1.0 + worker,) * (1 + worker))


@pytest.mark.parametrize("is_exact", [False, True])
def test_changing_rates_are_found_far_apart_without_a_common_step(is_exact):
    def decayed(worker, step):
        return ((1 - step / 400) * (0.1 if worker and step > 90 else 1),)

    assert first_warning(decayed, is_exact=is_exact)


def test_a_schedule_that_may_lag_is_allowed_a_round():
    def lagging(worker, step):
        return (0.1 ** ((step - 30 * worker) // 60),)

    assert not first_warning(lagging, is_exact=False, offset=0)
    assert first_warning(lagging, is_exact=True, offset=0)
