"""A process's checkpoints: what is damaged is never used, and what is left over goes."""

import itertools
import os
import struct
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints, SyncerRounds
from gossamer.cluster.checkpoints.tensor_file import write_tensors
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.export import export_averaged
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.state_source import SavedStates, StateFetcher
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.comm.state import shared_tensors
from gossamer.core.files.checkpoint_folders import FolderLock, read_sealed
from gossamer.core.files.run_files import syncer_folder, worker_folder
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.errors import CheckpointError, ConfigError, OutOfSync
from gossamer.launch.local.resuming import first_round
from gossamer.methods import build_method
from gossamer.runtime.membership.protocol import Entry
from harnesses.checkpoints import JOB, RUN, names, save, trained
from harnesses.notices import Notices


def flip(path: Path, bit: int) -> None:
    data = bytearray(path.read_bytes())
    data[bit // 8] ^= 1 << bit % 8
    path.write_bytes(data)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["state.json", "worker.safetensors"])
def test_whichever_bit_is_flipped_the_checkpoint_is_left_out_and_named(
    notices: Notices, tmp_path: Path, name: str
) -> None:
    save(tmp_path, 1, 2)
    path = tmp_path / "round-000002" / name
    for bit in range(0, 8 * path.stat().st_size, 37):
        flip(path, bit)
        notices.records.clear()
        checkpoints = WorkerCheckpoints(tmp_path)
        assert checkpoints.numbers() == (1,), bit
        assert (
            checkpoints.numbers() == (1,)
            and len(notices.problems) == 1
            and str(path) in notices.problems[0]
        )
        flip(path, bit)
    assert WorkerCheckpoints(tmp_path).numbers() == (1, 2)


@pytest.mark.parametrize("name", ["state.json", "worker.safetensors"])
def test_an_empty_or_missing_file_is_damage_too(tmp_path: Path, name: str) -> None:
    save(tmp_path, 1, 2, 3)
    (tmp_path / "round-000002" / name).write_bytes(b"")
    (tmp_path / "round-000003" / name).unlink()
    checkpoints = WorkerCheckpoints(tmp_path)
    assert checkpoints.offer() == (RUN, 0, (1,), ())


def test_a_checkpoint_without_its_state_file_is_named_when_it_is_removed(
    notices: Notices, tmp_path: Path
) -> None:
    save(tmp_path, 1, 2).release()
    (tmp_path / "round-000002/state.json").unlink()
    WorkerCheckpoints(tmp_path, RUN).sweep()
    assert len(notices.problems) == 1 and "round-000002 has no state.json" in notices.problems[0]


def test_a_damaged_checkpoint_is_not_exported(tmp_path: Path) -> None:
    save(worker_folder(tmp_path, 0), 1, 2)
    flip(worker_folder(tmp_path, 0) / "round-000002/worker.safetensors", -9)
    out = export_averaged(tmp_path, JOB, tmp_path / "model")
    assert all(
        (values == 1).all() for _, values in StoredTensors(out / "model.safetensors").items()
    )


def test_fewer_workers_do_not_go_on_without_the_only_one_with_the_newest_state(
    tmp_path: Path,
) -> None:
    save(worker_folder(tmp_path, 0), 4, 5)
    save(worker_folder(tmp_path, 1), 5, 6)
    assert first_round(tmp_path, 1, 50) == (RUN, 5)  # a round ahead, as at any kill
    save(worker_folder(tmp_path, 2), 32, 33)
    with pytest.raises(ConfigError, match=r"round 33.*worker-002.*with 3 workers"):
        first_round(tmp_path, 2, 50)


def test_what_payloads_have_lost_is_saved_and_in_no_donation(tmp_path: Path) -> None:
    replica, state = trained(1)
    state.residuals = {"outer": torch.randn(7), "points.2": torch.randn(3)}
    checkpoints = WorkerCheckpoints(tmp_path)
    checkpoints.save(replica, state)
    back = checkpoints.load(1, replica, JOB.method.init(replica)).residuals
    assert {name: lost.tolist() for name, lost in back.items()} == {
        name: lost.tolist() for name, lost in state.residuals.items()
    }
    assert shared_tensors(state).keys() == {"anchor", "momentum"}


def test_a_weight_of_1e36_is_not_loaded(tmp_path: Path) -> None:
    """One bit of an exponent makes that of a small weight."""
    save(tmp_path, 1)
    path = tmp_path / "round-000001/worker.safetensors"
    place = path.read_bytes().index(struct.pack("<f", 1.0) * 4)
    flip(path, 8 * place + 30)
    replica, state = trained(5)
    with pytest.raises(CheckpointError, match=r"worker.safetensors is damaged"):
        WorkerCheckpoints(tmp_path).load(1, replica, state)
    assert torch.equal(replica.parameters, torch.full_like(replica.parameters, 5))


def test_moments_come_from_the_newest_checkpoint_that_is_whole(tmp_path: Path) -> None:
    save(tmp_path, 1, 2)
    flip(tmp_path / "round-000002/worker.safetensors", 2000)
    replica, _ = trained(3)
    assert replica.optimizer is not None
    kept = {n: t.clone() for n, t in replica.optimizer.state_tensors().items()}
    JOB.build_engine().train(replica, 1)
    WorkerCheckpoints(tmp_path).load_moments(replica)
    back = replica.optimizer.state_tensors()
    assert all(torch.equal(back[name], kept[name]) for name in kept)


def test_a_worker_without_a_checkpoint_joins_with_moments_of_zero(tmp_path: Path) -> None:
    """No tape tells those that a living process has in memory, so a replay would differ."""
    replica, _ = trained(3)
    assert replica.optimizer is not None and replica.optimizer.state_tensors()
    assert WorkerCheckpoints(tmp_path).load_moments(replica) is None
    assert not replica.optimizer.state_tensors()


def test_a_damaged_merge_gives_way_to_the_one_before(tmp_path: Path) -> None:
    checkpoints = SyncerCheckpoints(tmp_path, run_id=RUN)
    for rounds in (1, 2):
        checkpoints.save(trained(rounds)[1])
    flip(tmp_path / "merge-000000001/syncer.safetensors", 3000)
    checkpoints = SyncerCheckpoints(tmp_path)
    assert checkpoints.numbers() == (0,)
    assert checkpoints.load(trained(0)[1]).rounds_completed == 1
    assert checkpoints.save(trained(3)[1]) == 1  # a replay counts merges
    assert names(tmp_path) == ["merge-000000000", "merge-000000001"]
    assert SyncerCheckpoints(tmp_path).load(trained(0)[1]).rounds_completed == 3


@pytest.mark.parametrize("has_links", [True, False])
def test_a_syncer_writes_only_fragments_that_were_merged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool
) -> None:
    """And its two checkpoints share no file, so that one is whole when a file is damaged."""
    method = build_method("decoupled_diloco", {"inner_steps": 4, "fragments": 4})
    _, (replica,) = JOB.build_engine().new_replicas(1)
    state, fragments = method.init_syncer(replica, 2), method.cut(replica.layout)
    checkpoints, written, points = SyncerCheckpoints(tmp_path, RUN), [], []

    def write(path: Path, tensors: dict[str, torch.Tensor]) -> None:
        written.append(path.stem)
        assert sum("error" in name for name in tensors) <= (path.stem != "syncer")
        write_tensors(path, tensors)

    def refuse(link: Path, target: Path) -> None:
        raise PermissionError

    monkeypatch.setattr("gossamer.cluster.checkpoints.checkpoint.write_tensors", write)
    if not has_links:
        monkeypatch.setattr(Path, "hardlink_to", refuse)
    for step in range(1, 7):
        for piece in fragments[step % 4].slices:
            state.point[piece] += step
            state.momentum[piece] -= step
        state.versions[step % 4] = step
        state.residuals[f"error.{step % 4}"] = torch.full([9], step, dtype=torch.bfloat16)
        written.clear()
        checkpoints.save(state, method.syncer_parts(state, replica.layout))
        points.append(state.point.clone())
        loaded = SyncerCheckpoints(tmp_path).load(method.init_syncer(replica, 2))
        assert torch.equal(loaded.point, state.point)
        assert torch.equal(loaded.momentum, state.momentum)
        torch.testing.assert_close(loaded.residuals, state.residuals)
    assert (written == ["syncer", "fragment-1-5", "fragment-2-6"]) == has_links
    flip(tmp_path / "merge-000000005/fragment-3-3.safetensors", 100)
    loaded = SyncerCheckpoints(tmp_path).load(method.init_syncer(replica, 2))
    assert torch.equal(loaded.point, points[-2])
    for _ in range(8):  # the damage heals, although that fragment is not merged again
        checkpoints.save(state, method.syncer_parts(state, replica.layout))
    assert len(SyncerCheckpoints(tmp_path).numbers()) == 2
    loaded.point = torch.zeros(len(state.point) + 1)
    with pytest.raises(CheckpointError, match="of another model"):
        SyncerCheckpoints(tmp_path).load(loaded)


def test_a_syncers_first_weights_make_room_once_it_has_kept_a_round(tmp_path: Path) -> None:
    merges, state = SyncerCheckpoints(tmp_path, RUN), trained(0)[1]
    for number in (0, 7):
        merges.save(state, number=number)
        SyncerRounds(merges).keep({1: [0]})
        assert merges.numbers() == (number,)
    assert len({path.stat().st_ino for path in tmp_path.glob("*/*.safetensors")}) == 1


@pytest.mark.parametrize("in_parts", [True, False])
def test_a_syncer_keeps_its_own_fragments_of_a_whole_checkpoint(
    tmp_path: Path, in_parts: bool
) -> None:
    """Earlier releases saved the whole model in each syncer's folder."""
    method = build_method("decoupled_diloco", {"inner_steps": 4, "fragments": 4})
    _, (replica,) = JOB.build_engine().new_replicas(1)
    whole, fragments = method.init_syncer(replica, 2), method.cut(replica.layout)
    whole.point.copy_(torch.arange(replica.layout.numel))
    whole.momentum.copy_(-whole.point)
    parts = method.syncer_parts(whole, replica.layout) if in_parts else {}
    SyncerCheckpoints(tmp_path, RUN).save(whole, parts)
    slices = [*fragments[3].slices, *fragments[1].slices]
    share = SyncerShare(slices, replica.layout.numel)
    expected = sorted(i for piece in slices for i in range(piece.start, piece.stop))
    for has_share in (False, True):
        newest = max(tmp_path.glob("merge-*"))
        assert ("share" in read_sealed(newest)) == has_share
        blank = method.init_syncer(replace(replica, parameters=torch.zeros(len(expected))), 2)
        own = SyncerCheckpoints(tmp_path).load(blank, share)
        assert own.point.tolist() == expected == own.momentum.neg().tolist()
        SyncerCheckpoints(tmp_path, RUN).save(own, parts, share)
    everything = SyncerShare.whole(replica.layout.numel)  # of a syncer whose fragments can move
    unpacked = SyncerCheckpoints(tmp_path).load(method.init_syncer(replica, 2), everything, share)
    assert unpacked.point[expected].tolist() == expected
    assert unpacked.momentum.neg()[expected].tolist() == expected
    stored = [t for file in newest.glob("*.safetensors") for _, t in StoredTensors(file).items()]
    assert sum(t.numel() for t in stored if t.is_floating_point()) == 2 * len(expected)
    for other in (None, SyncerShare([slice(0, len(expected))], replica.layout.numel)):
        with pytest.raises(CheckpointError, match="another syncer's fragments"):
            SyncerCheckpoints(tmp_path).load(blank, other)


def test_a_syncer_that_is_back_has_what_its_payloads_had_lost(tmp_path: Path) -> None:
    given = {"inner_steps": 2, "syncers": 2, "syncers_divide": "learners", "codec": "topk:0.1"}
    method = build_method("decoupled_diloco", given)
    _, (replica,) = JOB.build_engine().new_replicas(1)
    state = method.init_syncer(replica, 2)
    state.residuals["merged.0"] = torch.tensor([0.5, -2.0])
    SyncerCheckpoints(tmp_path, RUN).save(state)
    loaded = SyncerCheckpoints(tmp_path).load(method.init_syncer(replica, 2))
    assert torch.equal(loaded.residuals["merged.0"], state.residuals["merged.0"])


def test_a_run_goes_on_from_a_round_that_is_whole(tmp_path: Path) -> None:
    for worker in (0, 1):
        save(worker_folder(tmp_path, worker), 4, 5)
    assert first_round(tmp_path, 2, 20) == (RUN, 5)
    for worker in (0, 1):
        flip(worker_folder(tmp_path, worker) / "round-000005/worker.safetensors", 2000)
    assert first_round(tmp_path, 2, 20) == (RUN, 4)
    SyncerCheckpoints(syncer_folder(tmp_path, 0), RUN).save(trained(1)[1])
    assert first_round(tmp_path, 2, 20, 1) == (RUN, 4)


async def test_a_worker_answers_while_it_reads_its_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are read in its thread, whether it goes on from one or takes a donor's state."""
    save(tmp_path, 1, 2)
    readers: list[threading.Thread] = []

    def read(folder: Path) -> dict[str, Any]:
        readers.append(threading.current_thread())
        return read_sealed(folder)

    monkeypatch.setattr("gossamer.cluster.checkpoints.checkpoint.read_sealed", read)
    process = WorkerProcess(JOB, ProcessLink("127.0.0.1:1"))

    member = Mock(job=JOB, in_thread=process._in_thread)
    saved = SavedStates(Mock(), WorkerCheckpoints(tmp_path), Mock(), None)
    entry = Entry(worker=0, incarnation=1, start="checkpoint", round=1)
    source = StateFetcher(
        member, entry, saved, process._engine, copy_store=Mock(), has_loader=False
    )
    await source.complete_donation(process._replica, 1)
    await source.load_checkpoint(process._replica, 1)
    assert names(tmp_path) == ["abandoned-000002", "round-000001"]
    assert len(readers) > 2 and threading.main_thread() not in readers


LEFTOVERS = (".round-000003.17.partial/worker.safetensors", ".final.partial", "round-000002/a")


def leave(root: Path) -> None:
    """What a process that is killed while it saves, removes or finishes leaves."""
    for name in LEFTOVERS:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()


def test_what_a_killed_process_has_left_goes_at_the_next_start_and_save(tmp_path: Path) -> None:
    checkpoints = save(tmp_path, 5)
    leave(tmp_path)
    del checkpoints
    again = WorkerCheckpoints(tmp_path, run_id=RUN)
    again.sweep()
    assert names(tmp_path) == ["round-000005"]
    leave(tmp_path)
    again.save(*trained(6))
    assert names(tmp_path) == ["round-000005", "round-000006"]


@pytest.mark.parametrize("step", ["rename", "unlink"])
def test_a_checkpoint_that_is_replaced_is_there_whenever_its_process_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """A run that goes on from a round saves it again at once."""
    for survived in itertools.count():
        root = tmp_path / str(survived)
        checkpoints, left, real = save(root, 1), itertools.count(-survived), getattr(os, step)

        def killed(*args: Any, left: Any = left, real: Any = real, **options: Any) -> None:
            if next(left) >= 0:
                raise KeyboardInterrupt
            real(*args, **options)

        with monkeypatch.context() as patched:
            patched.setattr(os, step, killed)
            try:
                checkpoints.save(*trained(1))
                is_done = True
            except KeyboardInterrupt:
                is_done = False
        del checkpoints
        again = WorkerCheckpoints(root)
        again.sweep()
        assert (again.numbers(), names(root)) == ((1,), ["round-000001"])
        if is_done:
            assert survived > 0
            return


def test_what_a_living_process_writes_is_left_alone(tmp_path: Path) -> None:
    leave(tmp_path)
    before = names(tmp_path)
    living = FolderLock(tmp_path)
    checkpoints = save(tmp_path, 5)
    assert names(tmp_path) == sorted([*before, "round-000005"])
    living.release()
    checkpoints.save(*trained(6))
    assert names(tmp_path) == ["round-000005", "round-000006"]


def test_two_runs_do_not_write_to_one_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither has saved anything yet: a second experiment was started with the same folder."""
    monkeypatch.setattr("gossamer.cluster.checkpoints.checkpoint.FORKS_END_S", 0.0)
    first, second = (WorkerCheckpoints(tmp_path / "new", run_id=run * 32) for run in "12")
    first.take_over()
    for begin in (second.sweep, second.take_over):
        with pytest.raises(ConfigError, match="another process is writing"):
            begin()
    first.save(*trained(1))
    first.release()
    second.take_over()


def test_a_process_that_wakes_up_while_it_saves_leaves_its_successor_s_files_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    frozen, successor = SyncerCheckpoints(tmp_path, RUN), SyncerCheckpoints(tmp_path, RUN)
    frozen.take_over()
    frozen.save(trained(1)[1])

    def write_and_freeze(path: Path, tensors: dict[str, torch.Tensor]) -> None:
        write_tensors(path, tensors)
        with monkeypatch.context() as other_process:
            other_process.setattr("os.getpid", lambda: 17)
            other_process.setattr(
                "gossamer.cluster.checkpoints.checkpoint.write_tensors", write_tensors
            )
            successor.take_over()
            assert successor.save(trained(3)[1]) == 1

    monkeypatch.setattr("gossamer.cluster.checkpoints.checkpoint.write_tensors", write_and_freeze)
    with pytest.raises(OutOfSync, match="a new process has taken over"):
        frozen.save(trained(2)[1])
    assert SyncerCheckpoints(tmp_path).load(trained(0)[1]).rounds_completed == 3
    (tmp_path / ".merge-000000002.17.partial").mkdir()  # which the successor writes now
    frozen.sweep()
    assert (tmp_path / ".merge-000000002.17.partial").exists()
