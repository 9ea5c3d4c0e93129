"""The update log on a real disk, and the weights that a process recovers from it."""

import asyncio
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor

from gossamer.cluster.checkpoints import update_files
from gossamer.cluster.checkpoints.update_files import UpdateFiles
from gossamer.comm.checks import checksum
from gossamer.comm.codec.registry import codec_of
from gossamer.comm.coding import Encoding
from gossamer.comm.context import Rules
from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.tasks import in_background
from gossamer.core.files.run_files import UPDATE_LOG
from gossamer.decoupled.letters import LOST
from gossamer.decoupled.messages import Weights
from gossamer.decoupled.storage.update_log import SNAPSHOT_EVERY, LogEntry, Stamp
from gossamer.decoupled.updates.recovery import CHECKSUMS, GlobalWeights
from gossamer.runtime.transfer.fetch import Fetcher, serve_global
from harnesses.simulated_workers import run_workers

NUMEL = 4096
SNAPSHOT = 4 * NUMEL
CODEC = codec_of("ternary")
UPDATE = CODEC.num_bytes(NUMEL) + 5
PART = Fragment(0, (), (slice(0, NUMEL),), (slice(0, NUMEL),), (1,))


async def compute(work: Callable[..., Any], *args: Any) -> Any:
    return work(*args)


class Peer:
    """A process that begins with the run's first weights, and has a log in its folder."""

    def __init__(self, folder: Path, first: float = 1.0, beside: Peer | None = None) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.is_connected = True
        self.files = UpdateFiles(
            folder,
            lambda: SNAPSHOT,
            lambda: self.is_connected,
            lambda: [beside.folder] if beside else [],
        )
        ctx = SimpleNamespace(
            update_log=self.files.log,
            encoding=Encoding("ternary", "ternary"),
            rules=Rules(),
            pending_weights=(),
            compute=compute,
            spend=lambda *_: asyncio.sleep(0),
            record=lambda *_: None,
            recorded=lambda _, outcome: outcome,
        )
        self.vector = torch.full((NUMEL,), first)
        self.weights = GlobalWeights(ctx, self.vector, torch.zeros(1, dtype=torch.int64))

    def merge(self, seeds: range) -> Peer:
        for seed in seeds:
            update = CODEC.encode(torch.randn(NUMEL, generator=torch.Generator().manual_seed(seed)))
            step = torch.empty(NUMEL)
            CODEC.decode(update, step)
            base = self.weights.stamp(PART)
            self.weights.put(PART, self.vector - step, base.version + 1)
            result = Stamp(base.version + 1, checksum(self.vector) % CHECKSUMS)
            self.weights.note_update(PART, base, result, update)
        return self

    def paths(self) -> list[Path]:
        """Return the log's files once they are written, the oldest first."""
        self.files._writer.submit(int).result()
        return sorted(
            self.folder.glob(f"{UPDATE_LOG}/*"), key=lambda path: LogEntry.named(path.name)
        )

    def restarted(self, first: float = 1.0) -> Peer:
        asyncio.run(self.files.close(keep=True))
        return Peer(self.folder, first)

    def fetch_from(self, peer: Peer) -> list[int]:
        """Ask until a reply is usable, check the bits, and return each reply's bytes."""
        sizes = list[int]()
        weights: Tensor | None = None
        version = int(peer.weights.versions[0])
        while weights is None and len(sizes) < 3:
            payload, replay = peer.weights.reply(PART, asyncio.run(self.weights.held(PART)))
            reply = Weights(step=0, version=version, payload=payload, replay=replay)
            weights = asyncio.run(self.weights.weights_in(PART, reply))
            sizes.append(payload.nbytes)
        assert weights is not None and torch.equal(weights, peer.vector)
        self.weights.put(PART, weights, version)
        return sizes


@pytest.fixture
def site(tmp_path: Path) -> Peer:
    return Peer(tmp_path / "site")


@pytest.fixture
def syncer(tmp_path: Path) -> Peer:
    return Peer(tmp_path / "syncer")


@pytest.mark.parametrize("received", [0, 5, 70])
def test_a_restarted_site_fetches_only_the_missed_updates(site, syncer, received: int) -> None:
    site = site.merge(range(received)).restarted()
    assert site.fetch_from(syncer.merge(range(received + 3))) == [3 * UPDATE]
    syncer.merge(range(100, 101))
    assert site.restarted().fetch_from(syncer) == [UPDATE]


def test_other_first_weights_need_a_snapshot_unless_the_log_has_one(site, syncer, tmp_path) -> None:
    syncer.merge(range(4))
    assert Peer(tmp_path / "new", first=2.0).fetch_from(syncer) == [SNAPSHOT]
    assert site.merge(range(2)).restarted(first=2.0).fetch_from(syncer) == [2 * UPDATE]


def test_a_site_that_merged_on_in_a_partition_goes_back_to_where_it_began(site, syncer) -> None:
    site.merge(range(9))
    site.is_connected = False
    site.merge(range(100, 108))
    assert site.fetch_from(syncer.merge(range(12))) == [3 * UPDATE]


def test_weights_whose_version_is_lost_are_known_by_their_checksum(site, syncer) -> None:
    syncer.vector.copy_(site.merge(range(4)).vector)
    syncer.weights.versions.fill_(LOST)
    assert syncer.fetch_from(site.merge(range(4, 5))) == [UPDATE]


def test_the_log_is_bounded_and_a_longer_absence_gets_a_snapshot(site, syncer) -> None:
    for seed in range(45):
        entries = [LogEntry.named(p.name) for p in syncer.merge(range(seed, seed + 1)).paths()]
        assert sum(entry.num_bytes for entry in entries) <= 2 * SNAPSHOT
    assert site.fetch_from(syncer) == [SNAPSHOT]


def test_a_reply_with_many_updates_keeps_the_log_within_its_bound(site, syncer) -> None:
    fitting = SNAPSHOT // UPDATE
    site.merge(range(fitting))
    assert site.fetch_from(syncer.merge(range(fitting + 9))) == [9 * UPDATE]
    assert sum(LogEntry.named(path.name).num_bytes for path in site.paths()) <= 2 * SNAPSHOT


def test_small_updates_do_not_lengthen_a_replay_without_bound(site: Peer) -> None:
    log = site.files.log
    content = torch.zeros(1, dtype=torch.uint8)
    for version in range(1, 2 * SNAPSHOT_EVERY + 9):
        log.append(0, Stamp(version - 1, 7), Stamp(version, 7), num_updates=1, content=content)
        log.compact(0, Stamp(version, 7), SNAPSHOT, content.clone)
    assert log.snapshot(0).result.version == 2 * SNAPSHOT_EVERY + 1


def test_updates_from_before_a_rollback_are_not_applied(site, syncer) -> None:
    site = site.merge(range(6)).restarted()
    syncer = syncer.merge(range(6)).restarted().merge(range(3)).merge(range(50, 54))
    assert site.fetch_from(syncer) == [4 * UPDATE]


def test_a_site_that_has_rolled_forward_can_still_follow_a_rollback(site, syncer) -> None:
    newest = site.merge(range(6)).vector
    site = site.restarted()
    asyncio.run(site.weights.roll_forward(PART))
    assert torch.equal(site.vector, newest)
    assert site.fetch_from(syncer.merge(range(3)).merge(range(50, 54))) == [4 * UPDATE]


def test_a_kill_during_a_snapshot_leaves_the_one_before(site, syncer) -> None:
    newest = site.merge(range(3)).weights.stamp(PART)
    site.paths()[0].with_name(LogEntry(9, 0, newest, newest, 0, SNAPSHOT).name).write_bytes(b"torn")
    assert site.restarted(first=2.0).fetch_from(syncer.merge(range(4))) == [UPDATE]


def test_a_disk_that_delays_snapshots_still_leads_to_the_newest_weights(site: Peer) -> None:
    for seed in range(30):
        site.files.accepts = lambda entry, seed=seed: entry.num_updates > 0 or seed % 8 == 0
        newest = site.merge(range(seed, seed + 1)).weights.stamp(PART)
        assert newest in site.files.log.reachable(0, Stamp(0, 0))


def test_a_queued_snapshot_does_not_crowd_out_updates(site, syncer, monkeypatch) -> None:
    monkeypatch.setattr(update_files, "_QUEUED_BYTES_LEAST", SNAPSHOT)
    busy_disk = threading.Event()
    syncer.files._writer.submit(busy_disk.wait)
    try:
        syncer.merge(range(3))
    finally:
        busy_disk.set()
    assert syncer.files.log.snapshot(0).result.version == 1
    assert site.fetch_from(syncer) == [3 * UPDATE]


def swap_words(path: Path) -> None:
    """Damage a file so that no sum of its words changes."""
    content = path.read_bytes()
    path.write_bytes(content[:8] + content[16:-12] + content[8:16] + content[-12:])


DAMAGE = [swap_words, lambda path: path.write_bytes(path.read_bytes()[:-9]), Path.unlink]


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize(("index", "fetched"), [(1, SNAPSHOT), (-2, 3 * UPDATE)])
def test_a_sites_damaged_entry_costs_only_bytes(site, syncer, damage, index, fetched) -> None:
    received = 1 if index == 1 else 5  # entry 1 is the snapshot
    damage(site.merge(range(received)).paths()[index])
    syncer.merge(range(6 if received == 5 else 1))
    assert site.restarted(first=2.0).fetch_from(syncer)[-1] == fetched


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_syncer_sends_a_snapshot_in_place_of_a_damaged_entry(site, syncer, damage) -> None:
    damage(syncer.merge(range(5)).paths()[-2])
    assert site.fetch_from(syncer) == [SNAPSHOT]


def test_updates_that_lead_to_other_weights_are_refused(site, syncer, monkeypatch) -> None:
    syncer.merge(range(3)).paths()
    first = syncer.files.read(min(syncer.files.entries()))
    monkeypatch.setattr(syncer.files, "read", lambda entry: first)
    assert site.fetch_from(syncer) == [3 * UPDATE, SNAPSHOT]


def test_refused_updates_cost_only_one_snapshot(site, syncer, monkeypatch) -> None:
    first = syncer.merge(range(2)).files.read(syncer.files.log.updates(0)[0])
    with monkeypatch.context() as patch:
        patch.setattr(syncer.files, "read", lambda entry: first)
        assert site.fetch_from(syncer)[-1] == SNAPSHOT
    assert site.fetch_from(syncer.merge(range(2, 3))) == [UPDATE]


def test_the_log_leaves_a_full_disk_to_the_checkpoints(site, syncer, monkeypatch, notices) -> None:
    assert syncer.merge(range(3)).paths()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=UPDATE // 2))
    assert not syncer.merge(range(3, 6)).paths()
    assert len(notices.texts("update_log_failed")) == 1
    assert site.fetch_from(syncer) == [SNAPSHOT]
    assert not site.paths()
    monkeypatch.undo()
    assert syncer.merge(range(6, 7)).paths()


def test_a_full_disk_keeps_the_updates_that_come_during_a_snapshot(site, syncer, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    assert site.fetch_from(syncer.merge(range(9))) == [SNAPSHOT]
    syncer.weights.note_held(PART, {0: 9})
    assert site.fetch_from(syncer.merge(range(9, 19))) == [10 * UPDATE]


def test_a_syncer_keeps_the_updates_after_a_snapshot_that_it_has_served(site, syncer, monkeypatch):
    async def work(ctx: Any, _: Any) -> None:
        if ctx.worker == 0:
            await Fetcher(ctx, lambda: [1], timeout_s=1).catch_up(site.weights, [PART], peers=[1])
        else:
            with in_background(serve_global(ctx, syncer.weights, [PART])):
                await asyncio.sleep(1)

    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    syncer.merge(range(9))
    run_workers(2, work)
    assert site.vector.equal(syncer.vector)
    assert site.fetch_from(syncer.merge(range(9, 19))) == [10 * UPDATE]


def test_a_syncer_has_no_snapshots_and_restarts_from_its_neighbours(site, syncer, tmp_path) -> None:
    kept = site.merge(range(30)).paths()
    beside = Peer(tmp_path / "beside", beside=site).merge(range(30))
    assert all(LogEntry.named(path.name).num_updates for path in beside.paths())
    restarted = Peer(beside.folder, first=2.0, beside=site)
    assert restarted.fetch_from(syncer.merge(range(32))) == [2 * UPDATE]
    assert site.paths() == kept


def test_a_finished_process_removes_its_log(site: Peer) -> None:
    asyncio.run(site.merge(range(2)).files.close(keep=False))
    assert not list(site.folder.iterdir())
