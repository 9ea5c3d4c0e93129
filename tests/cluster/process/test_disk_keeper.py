"""Processes keep within their host's budget, on a disk of a given size."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file

from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.disk_keeper import DiskKeeper, NeedsTurn
from gossamer.cluster.checkpoints.disk_room import DiskRoom, bytes_in
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints, SyncerRounds
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.core.files.run_files import RESERVED
from gossamer.errors import ConfigError, DiskFull
from gossamer.runtime.host_budget import SMALL_FILES_BYTES, Needs
from gossamer.runtime.membership.lineage import Retention

UNIT = 100_000  # bytes; the small files of a test take a fraction of one
RUN = "1" * 32


class Disk:
    """A folder that reports what is free of `units`, and of half a unit for small files."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.units = 0
        monkeypatch.setattr(shutil, "disk_usage", self._usage)

    def _usage(self, _: Path) -> SimpleNamespace:
        total = round((self.units + 0.5) * UNIT)
        return SimpleNamespace(total=total, free=max(0, total - bytes_in([self.root])))

    def fill(self) -> Path:
        filler = self.root / "filler"
        filler.write_bytes(bytes(self._usage(self.root).free))
        return filler

    def worker(
        self, index: int = 0, *, program: int = 0, takes_turns: bool = True
    ) -> tuple[WorkerCheckpoints, DiskKeeper]:
        """Start a worker with a result of one unit, and checkpoints of four."""
        checkpoints = WorkerCheckpoints(self.root / f"worker-{index:03d}", RUN)
        checkpoints.numbers()
        room = DiskRoom(checkpoints.root, RUN)
        needs = Needs(
            result=UNIT, program=program * UNIT, worker_checkpoint=4 * UNIT, checkpoints=6
        )
        room.expect(needs, self.root / "out" if program else None, takes_turns=takes_turns)
        keeper = DiskKeeper(room, checkpoints)
        checkpoints.admit = keeper.admit
        checkpoints.finds_quota = room.finds_quota
        keeper.begin(may_refuse=True)
        return checkpoints, keeper


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    return Disk(tmp_path, monkeypatch)


@pytest.fixture
def quota(disk: Disk) -> Iterator[Disk]:
    """A disk that takes 16 units and a few small files, and reports vastly more."""
    mount = ["mount", "-t", "tmpfs", "-o", f"size={17 * UNIT}", "tmpfs", disk.root]
    if os.geteuid() != 0 or subprocess.run(mount, check=False).returncode:
        pytest.skip("needs to mount a file system")
    disk.units = 10**6
    yield disk
    subprocess.run(["umount", "--lazy", disk.root], check=True)


def snapshot(number: int, units: int = 4) -> Snapshot:
    return Snapshot(number, {"x": torch.zeros(units * UNIT, dtype=torch.uint8)}, {})


def test_two_sites_and_a_syncer_divide_one_disk(disk: Disk) -> None:
    disk.units = 2 * 1 + 2 * (4 + 4 + 2)
    workers = [disk.worker(index)[0] for index in range(2)]
    merges = SyncerCheckpoints(disk.root / "syncer-000", RUN)
    rounds = SyncerRounds(merges)
    merges.admit = DiskKeeper(DiskRoom(merges.root, RUN), rounds).admit
    for number in range(1, 7):
        merges.write(snapshot(number, 2))
        rounds.keep({number: [0, 1]})
        for checkpoints in workers:
            checkpoints.write(snapshot(number))
        assert bytes_in([disk.root]) < (disk.units + 0.5) * UNIT
    assert [kept.numbers() for kept in (*workers, merges, rounds)] == [(5, 6)] * 4


def test_a_disk_that_something_else_fills_costs_only_obsolete_checkpoints(disk: Disk) -> None:
    disk.units = 100
    checkpoints, keeper = disk.worker()
    checkpoints.retention = Retention(3, milestone_every=2, best=(3,))
    for number in range(1, 6):
        checkpoints.write(snapshot(number))
    disk.fill()
    with pytest.raises(OSError, match="the disk is full"):
        checkpoints.write(snapshot(7))
    assert checkpoints.numbers() == (2, 3, 4, 5)  # milestones, the best and the newest
    checkpoints.retention = Retention(3)
    checkpoints.write(snapshot(7))
    assert checkpoints.numbers() == (2, 4, 5, 7)
    if (checkpoints.root / RESERVED).exists():  # not all file systems can reserve
        with keeper.writing_result():
            assert keeper.room.free_bytes() >= UNIT and len(checkpoints.numbers()) == 4


def test_a_resume_counts_what_the_run_and_its_trainer_hold(disk: Disk) -> None:
    disk.units = 1 + 3 + 2 * 4
    checkpoints, keeper = disk.worker(program=3)
    (disk.root / "out/checkpoint-10").mkdir(parents=True)
    (disk.root / "out/checkpoint-10/weights").write_bytes(bytes(3 * UNIT))
    for number in (1, 2, 3):
        checkpoints.write(snapshot(number))
    keeper.room.close()
    checkpoints, keeper = disk.worker(program=3)
    assert (keeper.allowed, checkpoints.numbers()) == (2, (2, 3))


@pytest.mark.parametrize(("takes_turns", "owed"), [(True, 0), (False, 2)])
def test_trainers_with_a_best_checkpoint_each_need_their_own_in_one_folder(
    disk: Disk, takes_turns: bool, owed: int
) -> None:
    disk.units = 100
    keepers = [disk.worker(index, program=3, takes_turns=takes_turns)[1] for index in range(2)]
    for name in ("checkpoint-10", "worker-001/checkpoint-10"):
        (disk.root / "out" / name).mkdir(parents=True)
        (disk.root / "out" / name / "weights").write_bytes(bytes(2 * UNIT))
    unreserved = 2 * UNIT - bytes_in(keeper.room.root / RESERVED for keeper in keepers)
    assert [keeper.room.owed_bytes() for keeper in keepers] == [owed * UNIT + unreserved] * 2


def test_a_stop_may_exceed_the_budget_until_the_trainer_needs_the_room(disk: Disk) -> None:
    disk.units = 1 + 3 + 2
    checkpoints, keeper = disk.worker(program=3)
    assert not keeper.has_place()
    checkpoints.write(with_moments(1))
    assert checkpoints.size_of(1) // UNIT == 4
    with keeper.writing_for_trainer(3 * UNIT):
        assert checkpoints.numbers() == (1,) and checkpoints.size_of(1) // UNIT == 1
    disk.fill()
    with pytest.raises(DiskFull, match="Make room"), keeper.writing_for_trainer(3 * UNIT):
        raise RuntimeError("as `torch.save` says it")


@pytest.mark.parametrize(("program", "kept"), [(8, (1,)), (5, ())])
def test_without_a_place_an_earlier_stop_goes_only_if_both_do_not_fit(
    disk: Disk, program: int, kept: tuple[int, ...]
) -> None:
    disk.units = 1 + program
    checkpoints, keeper = disk.worker(program=program)
    assert not keeper.has_place()
    checkpoints.write(snapshot(1))
    keeper.admit(snapshot(2))
    assert checkpoints.numbers() == kept


def test_a_longer_run_needs_room_beside_its_former_model(disk: Disk) -> None:
    model = disk.root / "worker-000/model"
    model.mkdir(parents=True)
    (model / "weights").write_bytes(bytes(UNIT))
    disk.units = 1
    with pytest.raises(ConfigError, match="needs at least 100 kB"):
        disk.worker()
    disk.units = 2
    disk.worker()


def test_room_for_a_trainer_costs_only_obsolete_checkpoints(disk: Disk) -> None:
    disk.units = 100
    checkpoints, keeper = disk.worker(program=10)
    checkpoints.retention = Retention(5, milestone_every=2, best=(3,))
    for number in range(1, 6):
        checkpoints.write(snapshot(number))
    assert checkpoints.numbers() == (1, 2, 3, 4, 5)
    disk.fill()
    with keeper.writing_for_trainer(10 * UNIT):
        assert checkpoints.numbers() == (2, 3, 4, 5)  # milestones, the best and the newest


def test_a_checkpoint_that_meets_a_quota_is_written_in_the_room_of_obsolete_ones(
    quota: Disk,
) -> None:
    checkpoints, keeper = quota.worker()
    checkpoints.retention = Retention(5)
    neighbour = DiskRoom(quota.root / "syncer-000", RUN)
    for number in range(1, 7):
        checkpoints.write(snapshot(number))
    assert (keeper.allowed, checkpoints.numbers()) == (3, (4, 5, 6))
    neighbour.refit()
    assert 3 * UNIT < neighbour.free_bytes() < 4 * UNIT


@pytest.mark.parametrize("is_seen_before", [True, False])
def test_a_trainer_gets_its_room_under_a_quota(
    is_seen_before: bool, quota: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.cluster.checkpoints.disk_keeper.SMALL_FILES_BYTES", 0)
    if not is_seen_before:  # as on a file server that cannot allocate
        monkeypatch.setattr("gossamer.cluster.checkpoints.disk_room._allocate", lambda *_: None)
    checkpoints, keeper = quota.worker(program=6)
    checkpoints.retention = Retention(5)
    for number in range(1, 4):
        checkpoints.write(snapshot(number))
    weights = quota.root / "out/checkpoint-1/weights"
    weights.parent.mkdir(parents=True)
    save = Mock(side_effect=lambda: weights.write_bytes(bytes(6 * UNIT)))
    with keeper.writing_for_trainer(6 * UNIT) as attempt:
        attempt(save)
    assert save.call_count == (1 if is_seen_before else 2)
    assert weights.stat().st_size == 6 * UNIT
    assert checkpoints.numbers() == ((2, 3) if is_seen_before else (3,))  # beside half a file


def test_a_quota_that_shows_at_a_trainers_save_leaves_the_weights(quota: Disk) -> None:
    checkpoints, keeper = quota.worker(program=14)
    weights = torch.arange(UNIT // 4, dtype=torch.float32)
    tensors = {"parameters": weights, "state.anchor": weights, "moments.x": weights.repeat(3)}
    user = {"user.safetensors": {"x": torch.ones(2)}}
    checkpoints.write(Snapshot(1, tensors, {"step": 7}, user).without_copies())
    with keeper.writing_for_trainer(14 * UNIT) as attempt:
        attempt(lambda: (quota.root / "checkpoint").write_bytes(bytes(14 * UNIT)))
    found = WorkerCheckpoints(checkpoints.root, RUN)
    assert found.verify(1) and found.about(1)["step"] == 7 and found.about(1)["weights_only"]
    assert found.about(1)["equal_to_parameters"] == ["state.anchor"]
    (folder,) = checkpoints.root.glob("round-*")
    assert torch.equal(load_file(folder / checkpoints.file)["parameters"], weights)
    assert load_file(folder / "user.safetensors")["x"].tolist() == [1, 1]


def test_a_quota_that_shows_at_the_result_waits_for_the_sites_turn(
    quota: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.cluster.checkpoints.disk_room._allocate", lambda *_: None)
    checkpoints, keeper = quota.worker()
    keeper.room.revise(replace(keeper.room.needs, result=16 * UNIT))
    checkpoints.write(with_moments(1))

    def write() -> None:
        with tempfile.TemporaryFile(dir=quota.root) as file:
            file.write(bytes(16 * UNIT))

    with pytest.raises(NeedsTurn), keeper.writing_result(has_turn=False) as attempt:
        attempt(write)
    assert checkpoints.numbers() == (1,)
    with keeper.writing_result(has_turn=True) as attempt:
        attempt(write)


def test_under_a_quota_the_runs_end_leaves_room_for_the_programs_own_save(quota: Disk) -> None:
    checkpoints, keeper = quota.worker()
    keeper.room.revise(replace(keeper.room.needs, final_save=5 * UNIT))
    checkpoints.retention = Retention(5)
    for number in range(1, 4):
        checkpoints.write(snapshot(number))
    with keeper.writing_result():
        (checkpoints.root / "result").write_bytes(bytes(UNIT))
    (quota.root / "own model").write_bytes(bytes(5 * UNIT))
    assert checkpoints.numbers() == (2, 3)


def test_another_failure_is_no_quota_and_is_not_repeated(disk: Disk) -> None:
    disk.units = 10**6
    _, keeper = disk.worker(program=1)
    save = Mock(side_effect=RuntimeError("cannot pickle"))
    with pytest.raises(RuntimeError, match="pickle"), keeper.writing_for_trainer(UNIT) as attempt:
        attempt(save)
    assert save.call_count == 1 and not keeper.room.has_quota


def test_only_an_error_on_a_full_disk_prevents_a_restart(disk: Disk) -> None:
    disk.units = 20
    _, keeper = disk.worker()
    with pytest.raises(OSError, match="gone"), keeper.explaining_errors():
        raise OSError("the file server is gone")
    disk.fill()
    with pytest.raises(DiskFull, match="rollbacks"), keeper.explaining_errors():
        raise OSError("cannot write the list of rollbacks")


def test_the_site_that_finds_no_room_for_its_result_is_refused(disk: Disk) -> None:
    disk.units = 1
    disk.worker(0)
    with pytest.raises(ConfigError, match=r"needs at least 200 kB .* make room"):
        disk.worker(1)


def with_moments(number: int) -> Snapshot:
    """Return a checkpoint with one unit of weights, and three of the optimizer's state."""
    weights, moments = torch.zeros(4 * UNIT, dtype=torch.uint8).split([UNIT, 3 * UNIT])
    return Snapshot(number, {"parameters": weights, "moments.x": moments}, {})


@pytest.mark.parametrize(
    ("units", "best", "kept"),
    [
        (2, (), {3: 1}),  # the old weights and the new share the result's room
        (3, (), {2: 1, 3: 1}),
        (6, (), {3: 4}),
        (9, (1,), {1: 4, 3: 4}),
    ],
)
def test_a_whole_checkpoint_of_the_last_round_outlasts_each_write(
    disk: Disk, units: int, best: tuple[int, ...], kept: dict[int, int]
) -> None:
    disk.units = units
    checkpoints, keeper = disk.worker()
    keeper.room.revise(replace(keeper.room.needs, worker_weights=UNIT))
    checkpoints.retention = Retention(3, best=best)

    def admit(new: Snapshot) -> None:
        keeper.admit(new)
        assert max(checkpoints.numbers(), default=0) >= new.number - 1
        assert keeper.room.free_bytes() >= new.num_bytes

    checkpoints.admit = admit
    for number in (1, 2, 3):
        full = with_moments(number)
        keeper.write(full if keeper.has_place() else full.weights_only())
    assert {n: checkpoints.size_of(n) // UNIT for n in checkpoints.numbers()} == kept
    with keeper.writing_result():
        assert keeper.room.free_bytes() >= UNIT and 3 in checkpoints.numbers()


def test_a_stop_without_room_for_all_saves_the_weights(disk: Disk, notices) -> None:
    disk.units = 3
    checkpoints, keeper = disk.worker()
    keeper.write(with_moments(1))
    assert checkpoints.size_of(1) // UNIT == 1
    assert "round 1 is saved without the optimizer's state" in notices.texts("weights_only")[0]


def test_after_a_stop_the_weights_leave_a_trainer_its_room(disk: Disk) -> None:
    disk.units = 1 + 4 + 1
    checkpoints, keeper = disk.worker(program=4)
    keeper.write(with_moments(1))
    assert checkpoints.size_of(1) // UNIT == 4
    keeper.write(with_moments(1).weights_only())
    with keeper.writing_for_trainer(4 * UNIT - SMALL_FILES_BYTES):
        assert checkpoints.numbers() == (1,) and keeper.room.free_bytes() >= 4 * UNIT


def test_weights_in_the_results_room_give_it_back_at_the_end(disk: Disk) -> None:
    disk.units = 1
    checkpoints, keeper = disk.worker()
    for number in (1, 2):
        keeper.write(with_moments(number).weights_only())
    assert checkpoints.numbers() == (2,) and keeper.room.budget.saves_in_turns
    with keeper.writing_result():
        assert keeper.room.free_bytes() >= UNIT


def test_the_room_of_a_process_that_has_ended_goes_to_no_other(disk: Disk) -> None:
    disk.units = 2 * (1 + 4)
    (checkpoints, first), (_, second) = map(disk.worker, range(2))
    checkpoints.write(snapshot(1))
    first.room.close()
    second.refit()
    assert second.allowed == 1
