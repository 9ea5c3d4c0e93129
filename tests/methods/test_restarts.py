"""Simulated restarts of the default method on slow links, which cost only what they have missed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import gossamer as gm
from gossamer.comm.syncers.recovery import FETCHED_SNAPSHOTS, REPLAYED_UPDATES
from gossamer.comm.transfers import WEIGHTS_BYTES
from gossamer.metrics import OVERWRITTEN_STEPS
from gossamer.sim.faults.settings import CrashAt, Outage
from gossamer.sim.update_store import SimUpdateStore
from gossamer.tasks.toy import TinyMLP
from harnesses.decoupled_runs import QUIET, total
from harnesses.log_cases import checking_bits, run_log_case
from harnesses.stops import assert_same, interrupted
from harnesses.tiers import by_tier

pytestmark = pytest.mark.extended

LINK_BYTES_PER_S = 5e6
SYNCER = 2
RESTART = CrashAt(worker=1, start=60, return_after=30)


def run(*crashes: CrashAt, outages: tuple[Outage, ...] = (), **more: Any) -> Any:
    """Run two sites, the first with the syncer. A dense merge takes 41 s, and the weights 800."""
    given = {
        "method": gm.build_method("recommended", {"fragments": 2, "syncers_at": "sites"}),
        "task": TinyMLP(128, 128, 72),
        "workers": 2,
        "rounds": 7,
        "training": gm.Training(tokens=2 * 7 * 30 * 16, learning_rate=0.003),
        "timing": gm.Timing(step_time=1.0, parameters=10**9, ranks=8),
        "network": gm.Network(bandwidth=LINK_BYTES_PER_S),
        "faults": gm.Faults(crashes=crashes, outages=outages),
    }
    return gm.simulate(measure=QUIET, **given | more)


def assert_cheap(result: Any, missed_s: float) -> None:
    """Assert that the fetched bytes are those of the absence, and of the time to fetch these."""
    assert total(result, FETCHED_SNAPSHOTS) == 0
    assert total(result, WEIGHTS_BYTES) < 2 * (missed_s + 12) * LINK_BYTES_PER_S
    assert result.workers == (0, 1)
    assert result.summary["time_s"] < 7 * 30 + 3 * 41 + missed_s


@pytest.mark.standard
def test_a_site_replays_what_it_has_missed_and_gets_the_syncers_bits() -> None:
    with checking_bits():
        result = run(RESTART)
    assert total(result, REPLAYED_UPDATES) >= 4
    assert_cheap(result, 30)


def test_a_cut_link_takes_the_same_way() -> None:
    result = run(outages=(Outage(worker=1, start=60, duration=50),))
    assert total(result, REPLAYED_UPDATES) >= 2
    assert_cheap(result, 50)


def test_the_first_host_reboots_and_its_syncer_has_only_an_old_checkpoint() -> None:
    site = CrashAt(worker=0, start=60, return_after=30)
    syncer = CrashAt(worker=SYNCER, start=60, return_after=35)
    assert_cheap(run(site, syncer, checkpoint_every=100), 35)


def test_a_site_that_lacks_a_killed_syncers_last_update_keeps_its_steps() -> None:
    result = run(CrashAt(worker=SYNCER, start=63, return_after=90), checkpoint_every=100)
    assert total(result, REPLAYED_UPDATES) > 0
    assert total(result, OVERWRITTEN_STEPS) == 0


def test_a_site_without_a_log_starts_from_its_checkpoint(monkeypatch) -> None:
    monkeypatch.setattr(SimUpdateStore, "entries", lambda store: [])
    late = CrashAt(worker=1, start=125, return_after=5)
    assert_cheap(run(late, checkpoint_every=2), 15)


def test_the_end_does_not_wait_for_a_site_that_fetches_a_snapshot(monkeypatch) -> None:
    monkeypatch.setattr(SimUpdateStore, "accepts", lambda store, entry: False)
    result = run(RESTART, training=gm.Training())
    assert result.workers == (0,)
    assert result.summary["time_s"] < 7 * 30 + 41


def test_a_resumed_simulation_has_its_logs(tmp_path: Path) -> None:
    def restarting(**more: Any) -> Any:
        return run(
            CrashAt(worker=1, start=70, return_after=5), rounds=4, training=gm.Training(), **more
        )

    interrupted(restarting, tmp_path, 1)
    assert_same(restarting(resume=tmp_path), restarting())


def test_random_faults_and_damaged_logs_change_no_bit() -> None:
    results = [result for seed in range(by_tier(8)) if (result := run_log_case(seed))]
    assert sum(total(result, REPLAYED_UPDATES) for result in results) > 0
