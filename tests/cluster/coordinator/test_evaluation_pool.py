"""Each of the programs' evaluations is pooled, however the sites' steps and speeds differ."""

from gossamer.cluster.coordinator.requests.pooling import EvaluationPool
from gossamer.runtime.membership.protocol import SiteEvaluation


def losses(pool, worker, step, loss, *, training=(0, 1), finished=()):
    given = SiteEvaluation.model_construct(
        worker=worker, step=step, round=step // 100, sums={"loss": (loss, 1)}, replica=True
    )
    return [result.loss for result in pool.answer(given, training=training, finished=finished)]


def test_both_sites_get_each_evaluation_of_a_round_once():
    pool = EvaluationPool()
    assert losses(pool, 0, 10, 1) == losses(pool, 0, 21, 2) == []
    assert losses(pool, 1, 11, 3) == [2]
    assert losses(pool, 1, 20, 6) == [4]
    assert losses(pool, 0, 30, 0) == [2, 4]


def test_a_site_that_evaluates_more_often_counts_with_its_nearest_evaluation():
    pool = EvaluationPool()
    for step in (10, 20, 30):
        losses(pool, 0, step, step)
    assert losses(pool, 1, 22, 0) == [10]
    assert losses(pool, 1, 44, 0) == [15]


def test_a_finished_site_still_counts_and_a_lost_one_does_not():
    pool = EvaluationPool()
    losses(pool, 1, 10, 8)
    assert losses(pool, 0, 10, 2) == [5]
    assert losses(pool, 0, 20, 4, training=[0], finished=[1]) == [6]
    assert losses(pool, 0, 30, 4, training=[0]) == [4]


def test_a_site_that_never_evaluates_is_awaited_for_two_rounds():
    pool = EvaluationPool()
    assert [losses(pool, 0, step, step) for step in (10, 110, 210)] == [[], [], [10]]
