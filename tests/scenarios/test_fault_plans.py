"""Random fault plans: what must hold after each, and that they find defects of the past.

`tests/stress/fault_plans.py` runs them by the thousand, and one alone with its plan.
"""

from dataclasses import replace

import pytest

from gossamer.errors import InvariantViolated
from gossamer.methods import DiLoCo
from harnesses.fault_cases import INNER_STEPS, random_fault_case, with_faulty_peer, with_slow_links
from harnesses.old_defects import DEFECTS
from harnesses.progress_cases import KINDS, random_progress_case, with_turnover
from harnesses.rollback_cases import RollbackCase
from harnesses.tiers import scheduled

pytestmark = pytest.mark.extended

PLANS, AT_ONCE = 200, 10
FIRSTS = range(0, PLANS, AT_ONCE)
each_batch = pytest.mark.parametrize("seeds", [range(4), *scheduled(range(20))], ids=str)


@pytest.mark.standard
@pytest.mark.parametrize("first", [FIRSTS[0], *scheduled(*FIRSTS[1:])])
def test_after_any_fault_plan_the_rules_hold(first: int) -> None:
    for seed in range(first, first + AT_ONCE):
        try:
            random_fault_case(seed).verify()
        except InvariantViolated as error:
            again = f"python tests/stress/fault_plans.py --seeds {seed}-{seed}"
            raise AssertionError(f"{error}: {again}") from error


@each_batch
def test_workers_that_round_their_state_for_joiners_agree_after_any_fault_plan(
    seeds: range,
) -> None:
    method = DiLoCo(inner_steps=INNER_STEPS, codec="bf16")
    for seed in seeds:
        replace(random_fault_case(seed), method=method).verify()


@pytest.mark.parametrize("seed", [*range(2), *scheduled(*range(2, 2 * len(KINDS)))])
def test_after_the_last_fault_mixes_and_merges_return_to_their_usual_rate(seed: int) -> None:
    random_progress_case(seed).verify()


@pytest.mark.parametrize("seed", [1, 6, *scheduled(9, 10, *range(11, 2 * len(KINDS)))])
def test_they_do_so_when_newcomers_replace_the_planned_workers(seed: int) -> None:
    with_turnover(random_progress_case(seed)).verify()


def test_a_newcomer_does_not_wait_for_an_update_that_left_before_it_came() -> None:
    with_turnover(random_progress_case(463)).verify()


def test_a_rollback_outlasts_a_coordinator_that_forgets_a_newcomer() -> None:
    RollbackCase(random_fault_case(59)).verify()


def test_a_resume_does_not_wait_for_ever_for_a_worker_that_is_gone() -> None:
    random_progress_case(949).verify()


@pytest.mark.parametrize("seed", [449, *scheduled(228, 314)])
def test_a_peer_with_wrong_labels_is_waited_for_once_in_a_global_mix(seed: int) -> None:
    with_faulty_peer(random_fault_case(seed)).verify()


@each_batch
def test_no_fault_brings_back_what_a_rollback_has_abandoned(seeds: range) -> None:
    ends = [RollbackCase(random_fault_case(seed)).verify() for seed in seeds]
    assert ends.count("rolled back") >= len(seeds) / 2


@each_batch
def test_the_rules_hold_with_a_faulty_worker_too(seeds: range) -> None:
    for seed in seeds:
        with_faulty_peer(random_fault_case(seed)).verify()


@each_batch
def test_the_rules_hold_with_a_large_model_on_slow_links_too(seeds: range) -> None:
    for seed in seeds:
        with_slow_links(random_fault_case(seed)).verify()


@pytest.mark.parametrize("seed", [369, 913, 1162, 1266, 1701, 4184, 4512, 6409, 6639])
def test_plans_that_once_went_wrong(seed: int) -> None:
    """What went wrong in each.

    369: a coordinator that lost its store when others had finished let the last worker wait;
    913: the last worker with the state was evicted;
    1162, 1266: a worker that was evicted waited for its own place, as the coordinator, without its
    store, had forgotten it;
    1701: a worker that waited for the receipt of a cut-off partner was evicted as hung;
    4184: a worker that came back to a coordinator without its store went by what it knew before;
    4512: a worker that was frozen in the last vote finished with another model than the others;
    6409: messages to a former process counted;
    6639: a worker took a peer that had finished for faulty, and did the last round again alone.
    """
    random_fault_case(seed).verify()


@pytest.mark.parametrize(
    ("defect", "seed"),
    [
        ("goes-back-to-old-checkpoints", 13),
        ("ends-with-those-turned-away", 45),
        *scheduled(("broken-links-are-not-seen", 7), ("hung-workers-join-again", 811)),
    ],
)
def test_a_defect_of_the_past_is_found(defect: str, seed: int) -> None:
    case = random_fault_case(seed)
    case.verify()
    with DEFECTS[defect](), pytest.raises((InvariantViolated, ValueError)):  # or has no result
        case.verify()
