"""A run's forecast of its end and of one machine's, against the sums of their steps."""

from pathlib import Path

import pytest

from gossamer.cluster.coordinator.monitoring.forecasts import TimeForecast, TrialFigures
from gossamer.runtime.performance.alone import TRIAL_VARIABLE, Trial
from gossamer.runtime.performance.costs import ModelSize, RunCosts, SiteCosts, Tally, Workload
from gossamer.runtime.performance.goodput import Accounts, Effort
from gossamer.runtime.performance.pace import Pace
from harnesses.notices import Notices

STEPS, SITES, START_S = 1200, 3, 60


def costs(steps: int, whole_s: float | None, waited_s: float = 0) -> RunCosts:
    """Return the costs after a slow start and some steps of a second, on a third of the batch."""
    tally = Tally(examples=steps, examples_s=steps, stepping_s=steps, alive_s=steps + waited_s)
    if whole_s is not None:
        tally += Tally(timed_step_s=1, timed_alone_s=whole_s / SITES)
    work = Workload(
        unit="batches", planned=SITES * STEPS, share_done=steps / STEPS, is_shared=True,
        batch_divisor=SITES, why_untimed="it is compiled" if whole_s is None else "",
    )  # fmt: skip
    sites = [SiteCosts("a site", steps + waited_s, steps, 0, tally)] * SITES
    return RunCosts(work, sites, [], START_S + steps + waited_s, None, is_finished=False)


class PacedForecast(TimeForecast):
    """A forecast that times the run itself, in place of a coordinator."""

    def __init__(self) -> None:
        super().__init__()
        self._pace = Pace()

    def see(self, run: RunCosts) -> None:
        self._pace.note(run.workload.share_done, run.time_s)
        self.look(run, SITES, self._pace.left_s())


def follow(whole_s: float | None) -> None:
    forecast = PacedForecast()
    for steps in range(1, 100):
        forecast.see(costs(steps, whole_s))


def test_both_ends_are_told_once_and_early(notices: Notices) -> None:
    follow(whole_s=2.1)
    assert notices.codes == ["expected_time"]
    assert notices.texts("expected_time") == [
        "forecast: at the pace so far the run ends in about 19.6 min, after 21.0 min in all. The "
        "fastest site alone would take about 42.0 min. The 3 sites pay: they are 2.0 times as fast"
    ]


def test_it_is_told_although_the_sites_report_different_positions(notices: Notices) -> None:
    accounts, forecast = Accounts(range(0)), PacedForecast()
    for second in range(1, 60):
        for site, speed in enumerate([0.8, 1, 1.2]):
            run = costs(round(speed * second), whole_s=3)
            effort = Effort(
                process="a", time_s=second, useful_s=second, settled_s=0, rounds=0, round_s=0,
                tally=run.sites[0].tally, workload=run.workload,
            )  # fmt: skip
            accounts.note(site, effort, second, is_founder=True)
            forecast.see(accounts.costs(str, is_finished=False))
    assert notices.codes == ["expected_time"]
    assert forecast.outlook.total_s == pytest.approx(STEPS, rel=0.03)


def test_a_run_that_will_not_pay_is_warned_with_the_cause(caplog: pytest.LogCaptureFixture) -> None:
    follow(whole_s=1.0)
    (record,) = caplog.records
    assert record.levelname == "WARNING" and "The 3 sites will not pay" in record.message
    assert "does not shrink with its batch" in record.message


def test_one_machine_is_not_charged_the_examples_of_an_undivided_batch() -> None:
    forecast = PacedForecast()
    for steps in range(1, 100):
        run = costs(steps, whole_s=SITES)
        work = run.workload.model_copy(update={"surplus": SITES, "batch_divisor": 1})
        forecast.see(run._replace(workload=work))
    assert forecast.outlook.alone.estimate_s == pytest.approx(STEPS)


def test_without_a_measurement_it_says_why(notices: Notices) -> None:
    follow(whole_s=None)
    (text,) = notices.texts("expected_time")
    assert text.endswith("alone is not measured, as it is compiled")


def test_it_is_told_again_if_later_waits_take_the_gain(notices: Notices) -> None:
    forecast = PacedForecast()
    for steps in range(1, 400):
        forecast.see(costs(steps, whole_s=2.0, waited_s=steps // 50 * 150))
    first, *later = notices.texts("expected_time")
    assert "sites pay" in first and 1 <= len(later) <= 3
    assert all("will not pay" in text for text in later)


@pytest.mark.parametrize("has_own_data", [False, True])
def test_a_trial_has_the_figures_of_the_whole_run(
    has_own_data: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(TRIAL_VARIABLE, str(tmp_path / "trial"))
    forecast = PacedForecast()
    for steps in range(1, 101):
        forecast.see(run := costs(steps, whole_s=2.0))
    outlook = None if has_own_data else forecast.outlook
    size = ModelSize(numel=5, num_bytes=20)
    TrialFigures().look(run, [], size, outlook, STEPS - 100, has_own_data=has_own_data)
    trial = Trial.model_validate_json((tmp_path / "trial").read_bytes())
    assert (trial.steps, trial.step_times_s) == (STEPS, [1] * SITES)
    assert (trial.elapsed_s, trial.time_s) == pytest.approx((START_S + 100, START_S + STEPS))
    assert trial.alone.estimate_s == pytest.approx(0 if has_own_data else 2 * STEPS)
