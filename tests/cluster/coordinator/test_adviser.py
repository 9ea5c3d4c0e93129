"""The traffic that a run announces, and its advice, from its sites' reports."""

from types import SimpleNamespace

import pytest

import gossamer as gm
from gossamer.cluster.coordinator.monitoring import adviser
from gossamer.runtime.membership.protocol import Report
from gossamer.runtime.performance.costs import ArithmeticTime, ModelSize, RoundSums
from gossamer.runtime.performance.remedies import Load, for_merges

GIVEN = gm.DecoupledDiLoCo(inner_steps=25, merge_every="auto")
DIVIDED = GIVEN.with_batch_divisor(4)
SIZE = ModelSize(numel=250_000, num_bytes=1e6)


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    lines: list[str] = []
    monkeypatch.setattr(adviser, "notify", lambda _, text, **__: lines.append(text))
    return lines


@pytest.fixture
def watch() -> adviser.Adviser:
    """Of a run whose rounds have grown to 100 steps since its coordinator began."""
    method = GIVEN
    made = adviser.Adviser(lambda: method, 2)
    method = DIVIDED
    return made


def report(incarnation: int, step: int, steps_here: int) -> Report:
    """Of a site with steps of 1 s, which merges 1 MB every ten steps and computes all that time."""
    merges = steps_here / 10, steps_here
    return Report.model_construct(
        worker=0,
        incarnation=incarnation,
        step=step,
        steps_here=steps_here,
        sums=RoundSums(rounds=steps_here // 100, train_s=steps_here, merges=merges),
        arithmetic=ArithmeticTime(at_s=steps_here, total_s=steps_here),
        size=SIZE,
    )


@pytest.mark.parametrize(
    "later", [[(1, 200, 200)], [(2, 300, 150), (2, 400, 250)]], ids=["steady", "restarted"]
)
def test_seven_rounds_send_seventy_merges(
    watch: adviser.Adviser, told: list[str], later: list[tuple[int, int, int]]
) -> None:
    view = SimpleNamespace(running_workers=lambda: [0, 1], has_one_start=True)
    for counts in (1, 100, 100), *later:
        watch.tell_traffic(report(*counts), lambda: view, num_rounds=7)
    (line,) = told
    assert "each site about 70 MB" in line


def test_a_busy_site_is_told_the_true_time_between_merges(
    watch: adviser.Adviser, told: list[str]
) -> None:
    site = SimpleNamespace(worker=0, role="worker", phase="running", machine="a", pairs=())
    for step in range(100, 700, 100):
        watch.note(report(1, step, step))
        watch.look([site])
    (line,) = told
    assert "merges come only every 10 s" in line


def test_advised_inner_steps_are_those_that_a_user_sets() -> None:
    twice_too_busy = Load(up=0.9, down=0.9, is_even=False)
    assert "inner_steps=50," in for_merges(DIVIDED, SIZE, twice_too_busy, 2)
