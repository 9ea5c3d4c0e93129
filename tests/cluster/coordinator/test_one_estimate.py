"""All that shows a run's time left, in a made-up run whose true end is known."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from gossamer.cli.control import _headline
from gossamer.cluster.coordinator.monitoring import history
from gossamer.cluster.coordinator.monitoring.forecasts import TimeLeft
from gossamer.cluster.coordinator.monitoring.metrics_server import _Collector
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.progress_lines import position_of
from gossamer.core.units import format_duration
from gossamer.report.cluster_view import ClusterView
from gossamer.report.reading.history import FollowedRun, read_runs
from gossamer.report.reading.time_left import RoundTimer
from gossamer.runtime.membership.protocol import TransferState
from gossamer.runtime.membership.records import MemberRecord
from gossamer.runtime.performance.costs import Tally, Workload
from gossamer.runtime.performance.goodput import Effort
from harnesses.coordinators import ManualClock, Worker, running
from harnesses.notices import Notices

STEPS, SITES = 600, 3
WARM_S, LOST_S = 20, 70  # the first 5 steps take 4 s each, and later ones 1 s
STEPS_AT_LOSS = 5 + LOST_S - WARM_S


def run_step(second: int, *, is_shared: bool) -> int:
    """Return the run's step. Two sites that make up for the third take 1.5 s for each."""
    if second <= WARM_S:
        return second // 4
    if second <= LOST_S or not is_shared:
        return 5 + second - WARM_S
    return STEPS_AT_LOSS + int((second - LOST_S) / 1.5)


def true_left_s(second: int, *, is_shared: bool) -> float:
    """Return the time left, if the sites stay as they are."""
    step_s = 1.5 if is_shared and second > LOST_S else 1
    return (STEPS - run_step(second, is_shared=is_shared)) * step_s


async def report(site: Worker, second: int, *, is_shared: bool) -> None:
    step = run_step(second, is_shared=is_shared)
    own_steps = run_step(second, is_shared=False)
    share = step / STEPS
    effort = Effort(
        process="a", time_s=second, useful_s=second, settled_s=0, rounds=0, round_s=0,
        tally=Tally(examples=own_steps, examples_s=second, stepping_s=second, alive_s=second),
        workload=Workload(
            unit="batches", planned=SITES * STEPS, share_done=share, is_shared=is_shared
        ),
    )  # fmt: skip
    await site.report(0, 0, step=step, share_done=share, effort=effort)


async def shown(coordinator: Coordinator, site: Worker, folder: Path) -> dict[str, str]:
    """Return the time left in the words of each place that shows it."""
    status = await site.client.status()
    as_json = status.model_dump(mode="json")
    console = Console(width=200)
    with console.capture() as table:
        console.print(ClusterView("run").render(as_json, {}))
    followed = await FollowedRun().update(site.client)
    (record,), histories = read_runs([folder])
    families = {family.name: family for family in await _Collector(coordinator)._read()}
    (sample,) = families["gossamer_time_left_seconds"].samples
    texts = {
        "progress line": position_of(status).line(),
        "table": table.get(),
        "status": _headline(as_json),
        "page of the address": str(RoundTimer().progress(followed.record(), 0, [followed])),
        "page of the folder": str(RoundTimer().progress(record, 0, histories)),
    }
    found = {place: re.search(r"about ([\d.]+ \w+)", text) for place, text in texts.items()}
    return {place: figure[1] if figure else texts[place] for place, figure in found.items()} | {
        "a site's line": format_duration(site.client.left_s),
        "Prometheus": format_duration(sample.value),
    }


@pytest.mark.extended
@pytest.mark.parametrize("is_shared", [True, False])
async def test_all_figures_agree_and_are_near_the_truth_after_a_slow_start_and_a_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices: Notices, is_shared: bool
) -> None:
    monkeypatch.setattr(history, "_AGES_EVERY_S", 0.0)  # by the wall clock
    # A process does not see its own lock on the store.
    monkeypatch.setattr("gossamer.report.reading.history.is_in_use", lambda _: True)
    clock = ManualClock()
    estimates: dict[int, float] = {}
    forecasts: dict[int, str] = {}
    async with running(tmp_path, clock=clock, workers=SITES) as (coordinator, address):
        fleet = [Worker(address) for _ in range(SITES)]
        for site in fleet:
            await site.join()
        await fleet[0].sees(lambda view: view.phase == "running")
        for second in range(1, 111):
            if second == LOST_S + 1:
                await fleet[-1].client.leave("error", "its machine is gone")
                await fleet.pop().die()
            for site in fleet:
                await report(site, second, is_shared=is_shared)
            await clock.advance(1)
            if coordinator.left_s is not None:
                estimates[second] = coordinator.left_s
            for text in notices.texts("expected_time")[len(forecasts) :]:
                forecasts[second] = text
            if second in (60, 110):
                await report(fleet[0], second, is_shared=is_shared)  # the reply has the figure
                figures = await shown(coordinator, fleet[0], tmp_path)
                assert figures == dict.fromkeys(figures, format_duration(estimates[second]))
        for site in fleet:
            await site.die()
    # Timing begins at the fourth step, and takes 20 s.
    assert {*range(4 * 4 + 20, LOST_S + 1), *range(LOST_S + 30, 111)} <= estimates.keys()
    for second, left_s in estimates.items():
        assert left_s == pytest.approx(true_left_s(second, is_shared=is_shared), rel=0.08)
    assert [second > LOST_S for second in forecasts] == [False, True]
    for second, text in forecasts.items():
        left, total = map(format_duration, (estimates[second], second + estimates[second]))
        assert f"ends in about {left}, after {total} in all" in text
        # The fastest site does all sites' steps, with their slow ones.
        alone_s = SITES * (STEPS - 5 + WARM_S)
        alone_min = re.search(r"alone would take about ([\d.]+) min", text)[1]
        assert 60 * float(alone_min) == pytest.approx(alone_s, rel=0.05)


def positions(*speeds: float) -> Iterator[tuple[list[MemberRecord], int]]:
    """Yield the records of sites that each do all of their own steps, and the time."""
    for second in range(1, 101):
        records = [MemberRecord(worker, "worker", phase="running") for worker in range(len(speeds))]
        for record, speed in zip(records, speeds, strict=True):
            record.figures = {"step": int(speed * second), "share_done": speed * second / STEPS}
        yield records, second


def test_a_run_without_shared_data_ends_with_its_slowest_site() -> None:
    left = TimeLeft()
    for records, second in positions(1, 3):
        left.look(records, None, second)
    assert left.seconds == pytest.approx(500)


@pytest.mark.parametrize(
    ("role", "phase", "left_s"),
    [("worker", "running", 500 + 600), ("syncer", "running", 600), ("worker", "joining", 500)],
)
def test_a_transfer_that_the_run_needs_counts(role: Any, phase: Any, left_s: float) -> None:
    fetching = MemberRecord(1, role, phase=phase)
    fetching.figures["transfer"] = TransferState(
        purpose="fetching", num_bytes=9, moved_bytes=1, seconds=75, left_s=600, blocks=True
    )
    left = TimeLeft()
    for records, second in positions(1):
        left.look([*records, fetching], None, second)
    assert left.seconds == pytest.approx(left_s)
