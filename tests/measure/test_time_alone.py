"""The verdict's time alone, against the sum of the steps and evaluations of a program alone."""

from typing import NamedTuple

import pytest

from gossamer.report.tables import table_cells
from gossamer.runtime.performance.costs import (
    Bill,
    RunCosts,
    Setup,
    SiteCosts,
    Span,
    Tally,
    Workload,
)
from gossamer.runtime.performance.verdict import Verdict, verdict_of
from gossamer.runtime.progress import LoopPauses

EPOCHS, EPOCH_EXAMPLES, BATCH, SITES = 3, 1600, 16, 2
EXAMPLES = EPOCHS * EPOCH_EXAMPLES


class Program(NamedTuple):
    """The times of a loop; it evaluates `every` so many steps, or with 0 after each epoch."""

    example_s: float = 0.01
    fixed_s: float = 0.0
    evaluation_s: float = 0.0
    every: int = 0
    declares: bool = False
    is_timed: bool = True

    def steps(self, sites: int, batch: int) -> list[tuple[float, float]]:
        """Return the time of each step of one site, and of the evaluation before it."""
        epoch_steps = EPOCH_EXAMPLES // (sites * batch)
        step_s = self.fixed_s + batch * self.example_s
        every = self.every or epoch_steps
        numbers = range(1, EPOCHS * epoch_steps + 1)
        return [(step_s, 0 if number % every else self.evaluation_s) for number in numbers]

    def alone_s(self) -> float:
        return sum(map(sum, self.steps(1, BATCH)))

    def together(self, divisor: int = 1) -> RunCosts:
        steps = self.steps(SITES, BATCH // divisor)
        time_s = sum(map(sum, steps))
        timed = [step[0] if self.declares else sum(step) for step in steps]
        pauses = LoopPauses()
        for seconds in timed:
            pauses.add_step(seconds)
        tally = Tally(
            examples=EXAMPLES / SITES, examples_s=sum(timed), stepping_s=sum(timed),
            alive_s=time_s, own_work_s=time_s - sum(timed), pauses_s=pauses.total_s(),
            epoch_work_s=0 if self.every else EPOCHS * self.evaluation_s,
        )  # fmt: skip
        if self.is_timed:
            whole_s = self.fixed_s + BATCH * self.example_s
            tally += Tally(timed_step_s=steps[0][0], timed_alone_s=whole_s / divisor)
        work = Workload(
            unit="examples", planned=EXAMPLES, share_done=1, is_shared=True, batch_divisor=divisor
        )
        sites = [SiteCosts("a site", time_s, sum(timed), 0, tally)] * SITES
        return RunCosts(work, sites, [], time_s, sum(timed) / time_s, is_finished=True)


@pytest.mark.parametrize("divisor", [1, 2])
@pytest.mark.parametrize("declares", [True, False])
def test_evaluations_count_once(declares: bool, divisor: int) -> None:
    verdict = verdict_of(Program(evaluation_s=10, declares=declares).together(divisor))
    assert verdict.alone_s == pytest.approx(EXAMPLES * 0.01 + EPOCHS * 10)
    assert verdict.cause == "repeated_work"


@pytest.mark.parametrize("divisor", [1, 2])
@pytest.mark.parametrize("every", [0, 50])
@pytest.mark.parametrize("fixed_s", [0, 0.3])
def test_the_time_alone_is_one_figure(fixed_s: float, every: int, divisor: int) -> None:
    program = Program(fixed_s=fixed_s, evaluation_s=10, every=every, declares=True)
    verdict = verdict_of(program.together(divisor))
    assert verdict.alone_least_s == verdict.alone_most_s == pytest.approx(program.alone_s())
    assert "alone: about" in verdict.lines()[1] and max(map(len, verdict.lines())) <= 100


def test_a_step_that_does_not_shrink_is_the_cost_of_a_run_that_does_not_pay() -> None:
    verdict = verdict_of(Program(example_s=0, fixed_s=0.1).together(2))
    assert verdict.cause == "fixed_step_time" and "(50% of" in verdict.cost
    assert "gain: no faster, so the sites do not pay" in verdict.lines()
    assert verdict.answer() == (
        "The 2 sites took 30 s, and the fastest alone would take about 30 s: together they are no "
        "faster."
    )


def test_the_gain_by_the_whole_time_says_that_one_machine_is_charged_no_start() -> None:
    verdict = verdict_of(Program().together(2))
    billed = verdict.model_copy(update={"total_s": 3 * verdict.alone_s, "total_machine_hours": 1})
    (gain,) = (line for line in billed.lines() if line.startswith("gain"))
    assert gain.endswith("the sites pay; 3.0 times as slow if only they need setup and start")


def test_whole_batches_save_what_they_do_at_the_fastest_site() -> None:
    fast = Program(fixed_s=0.3)
    run = fast.together(2)
    slow_site, _ = Program(example_s=0.1).together(2).sites
    verdict = verdict_of(run._replace(sites=[slow_site, run.sites[0]]))
    assert verdict.alone_s == pytest.approx(fast.alone_s())


def test_the_table_of_a_report_has_the_verdicts_traffic() -> None:
    verdict = verdict_of(Program().together()).model_dump() | {"bytes_sent": 500e6}
    row = {"label": "a", "workers": 2, "bytes_sent": 371e6, "verdict": verdict}
    assert table_cells([row]) == (["method", "MB sent\n/ worker"], [["a", "250"]])


def test_a_reason_stands_in_place_of_a_wide_range() -> None:
    run = Program(is_timed=False).together(2)
    work = run.workload.model_copy(update={"why_untimed": "it is compiled"})
    verdict = verdict_of(run._replace(workload=work))
    assert (verdict.alone_least_s, verdict.alone_most_s) == pytest.approx((24, 48))
    assert verdict.lines()[1].endswith("alone: not measured")
    assert verdict.lines()[2] == "gain: unknown, as it is compiled"
    assert verdict.answer().endswith("is not measured, as it is compiled.")
    released = Verdict(**verdict.model_dump(exclude={"alone_unknown"}))
    assert released.lines()[1].endswith("alone: between 24 s and 48 s")


def test_only_the_first_steps_pause_is_not_repeated_with_more_steps() -> None:
    pauses = LoopPauses()
    for seconds in [9, 1, 1, 6, *[1] * 80]:
        pauses.add_step(seconds)
    assert (pauses.first_s(), pauses.total_s()) == (8, 13)


def test_whole_batches_without_evaluations_need_no_range() -> None:
    verdict = verdict_of(Program(example_s=0, fixed_s=0.1).together())
    assert verdict.lines()[1].endswith("alone: about 30 s")


def test_uneven_steps_are_no_pauses() -> None:
    pauses = LoopPauses()
    for seconds in [1, 0.5, 2.5, 1] * 32 + [0.001, 0.001, 0.001, 0.05] * 32:
        pauses.add_step(seconds)
    assert pauses.total_s() == 0


def test_a_moved_run_has_the_launchers_time_and_all_its_examples() -> None:
    run = Program().together()  # 24 s, and as much again before a move of 32 s
    work = run.workload.model_copy(update={"planned": 2 * EXAMPLES})
    bill = Bill(Span(90, 180, 2), with_moves=Span(80, 160, 2))
    verdict = verdict_of(run._replace(workload=work, is_whole=False, bill=bill))
    assert (verdict.time_s, verdict.is_whole, verdict.cause) == (80, True, "lost_host")
    assert (verdict.alone_s, verdict.goodput) == pytest.approx((2 * Program().alone_s(), 48 / 80))
    assert f"({32 / 80:.0%} of" in verdict.cost and "sent since the move" in verdict.lines()[0]


@pytest.mark.parametrize("has_adapters", [True, False])
def test_lora_is_advised_only_to_a_run_without_it(has_adapters: bool) -> None:
    run = Program().together()
    site = run.sites[0]
    site = site._replace(tally=site.tally + Tally(sized_merges=1, shortfall_sum=5))
    work = run.workload.with_setup(Setup(is_mostly_frozen=has_adapters))
    remedy = verdict_of(run._replace(workload=work, sites=[site])).remedy
    assert "5 times as fast" in remedy and ("LoRA" in remedy) != has_adapters
