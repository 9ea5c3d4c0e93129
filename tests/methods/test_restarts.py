"""Simulated restarts of the default method on slow links, which cost only what they have missed."""

import runpy
from pathlib import Path
from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.comm import manifest
from gossamer.comm.all_reduce.segments import TABLE
from gossamer.comm.transfers import WEIGHTS_BYTES
from gossamer.core.metrics import OVERWRITTEN_STEPS
from gossamer.decoupled.storage.update_log import UpdateLog
from gossamer.decoupled.updates.recovery import FETCHED_SNAPSHOTS, REPLAYED_UPDATES
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.runtime.transfer.syncer_link import SyncerLink
from gossamer.sim.disks import SimUpdateStore
from gossamer.sim.faults.settings import CoordinatorRestart, CrashAt, Outage
from gossamer.sim.simulate import simulate
from harnesses.decoupled_runs import QUIET, total
from harnesses.log_cases import checking_bits, run_log_case
from harnesses.spread_cases import delayed_owners, spread_case
from harnesses.stops import assert_same, interrupted
from harnesses.tiers import by_tier
from harnesses.toy_tasks import TinyMLP
from harnesses.written_commands import ROOT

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


class WithBuffer(TinyMLP):
    """A model of 2.4 MB with a constant buffer."""

    def __init__(self, buffer_bytes: int) -> None:
        super().__init__(512, 1024, 72)
        self._buffer_bytes = buffer_bytes

    def build(self) -> torch.nn.Module:
        model = super().build()
        model.register_buffer("constant", torch.full((self._buffer_bytes // 4,), 0.1))
        return model


def run_with_buffer(buffer_bytes: int, *crashes: CrashAt, **more: Any) -> Any:
    """Run on links for which a megabyte takes 20 s."""
    return run(
        *crashes,
        task=WithBuffer(buffer_bytes),
        training=gm.Training(),
        timing=gm.Timing(step_time=1.0),
        network=gm.Network(bandwidth=5e4),
        **more,
    )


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


def test_no_step_is_too_old_after_a_move_off_the_lost_syncers_host() -> None:
    """The last of three hosts is lost with syncer and coordinator, and the others train on."""
    with_signal = runpy.run_path(str(ROOT / "benchmarks/same_model/stops.py"))["with_signal"]
    lost_s = 30

    def moved(stopped_s: float) -> Any:
        away_s = stopped_s + 30 - lost_s
        crashes = [
            CrashAt(worker=2, start=lost_s, return_after=None),
            CrashAt(worker=3, start=lost_s, return_after=away_s, loses_disk=True),
            *(CrashAt(worker=site, start=stopped_s, return_after=30) for site in (0, 1)),
        ]
        coordinator = CoordinatorRestart(start=lost_s, duration=away_s, loses_store=True)
        return simulate(
            method=gm.build_method("recommended", {"fragments": 2, "syncers_at": "sites"}),
            task=TinyMLP(128, 128, 72),
            workers=3,
            rounds=10,
            timing=gm.Timing(step_time=1.0, parameters=10**9, ranks=8),
            network=gm.Network(bandwidth=5 * LINK_BYTES_PER_S, deadline=120),
            founding=FoundingSettings(retire_after=1.0),
            faults=gm.Faults(crashes=crashes, coordinator_restarts=[coordinator]),
            measure=QUIET,
        )

    result = with_signal(moved, [0, 1], lost_s + 194)
    assert result.workers == (0, 1)
    assert total(result, OVERWRITTEN_STEPS) == 0


def test_a_site_without_a_log_starts_from_its_checkpoint(monkeypatch) -> None:
    monkeypatch.setattr(SimUpdateStore, "entries", lambda store: [])
    late = CrashAt(worker=1, start=140, return_after=5)  # the checkpoint takes 16 s from 120 s on
    assert_cheap(run(late, checkpoint_every=2), 30)


def test_the_end_does_not_wait_for_a_site_that_fetches_a_snapshot(monkeypatch) -> None:
    monkeypatch.setattr(UpdateLog, "append", lambda *_, **__: None)
    result = run(RESTART, training=gm.Training())
    assert result.workers == (0,)
    assert result.summary["time_s"] < 7 * 30 + 41


@pytest.mark.parametrize("buffer_bytes", [600_000, 1_200_000])
def test_slow_or_large_buffers_do_not_make_a_site_copy_the_whole_model(buffer_bytes: int) -> None:
    crash = CrashAt(worker=1, start=35, return_after=10)
    result = run_with_buffer(buffer_bytes, crash, checkpoint_every=100, rounds=5)
    assert result.workers == (0, 1)
    assert "join" not in result.ledger.by_kind()
    assert total(result, FETCHED_SNAPSHOTS) == 0
    assert result.ledger.by_kind()["metadata"] <= 2 * buffer_bytes  # before and after the weights


def test_the_end_does_not_wait_for_a_site_that_copies_a_donor(monkeypatch) -> None:
    async def refuse(*_: object) -> None:
        return None

    monkeypatch.setattr(SyncerLink, "fetch_current", refuse)
    monkeypatch.setattr(manifest, "PART_VALUES", 512)
    result = run(RESTART, training=gm.Training())
    assert result.workers == (0,)
    assert result.summary["time_s"] < 7 * 30 + 3 * 41  # the donor's state takes 2,000 s


def test_constant_buffers_stay_out_of_the_mean_that_leaves_a_stale_site_out() -> None:
    outage = Outage(worker=1, start=15, duration=95)
    result = run_with_buffer(1_200_000, outages=(outage,), rounds=4)
    assert total(result, OVERWRITTEN_STEPS) > 0
    assert result.ledger.by_kind()[TABLE] < 100_000
    assert (result.averaged["constant"] == torch.tensor(0.1)).all()


@pytest.mark.parametrize("cut_s", [19, 45])
def test_a_cut_during_the_catching_up_makes_no_site_copy_a_donor(cut_s: float) -> None:
    network = gm.Network(bandwidth=LINK_BYTES_PER_S, deadline=20)
    cut = Outage(worker=1, start=93, duration=cut_s)
    result = run(RESTART, outages=(cut,), network=network, rounds=10, training=gm.Training())
    assert result.workers == (0, 1)
    assert "join" not in result.ledger.by_kind()


def test_a_full_disk_at_the_syncer_costs_one_snapshot_of_each_fragment(monkeypatch) -> None:
    monkeypatch.setattr(SimUpdateStore, "accepts", lambda store, entry: False)
    result = run(
        CrashAt(worker=1, start=40, return_after=20),
        method=gm.build_method("recommended", {"fragments": 6, "syncers_at": "sites"}),
        network=gm.Network(bandwidth=10 * LINK_BYTES_PER_S),
        training=gm.Training(),
        rounds=8,
    )
    assert result.workers == (0, 1)
    assert total(result, FETCHED_SNAPSHOTS) == 6


def test_a_site_catches_up_on_links_that_dense_merges_fill() -> None:
    """Each link carries a merge in 42 steps, and the steps alone take 75 s."""
    settings = {"fragments": 6, "syncers": 3, "syncers_at": "sites"}
    result = run(
        CrashAt(worker=1, start=34, return_after=8),
        method=gm.build_method("recommended", settings),
        task=TinyMLP(512, 512, 512),
        numerics="none",
        workers=3,
        rounds=17,
        training=gm.Training(tokens=3 * 500 * 16),
        timing=gm.Timing(step_time=0.15),
        network=gm.Network(bandwidth="0.2Mbit/s", deadline=120),
    )
    assert total(result, OVERWRITTEN_STEPS) == 0
    assert result.summary["time_s"] < 75 + 8 + 3 * 42 * 0.15


def test_spread_syncers_lose_no_token_while_their_tables_disagree() -> None:
    for seed in range(by_tier(1)):
        with delayed_owners(seed) as outdated, checking_bits():
            assert spread_case(seed).run() is not None
        assert outdated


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
