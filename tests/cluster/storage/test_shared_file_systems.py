"""What NFS asks of checkpoints: no file stays in use, left-overs stop nothing, locks on files."""

import errno
import fcntl
import os
import stat
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file

import gossamer as gm
from gossamer.core.files import stored_tensors
from gossamer.core.files.checkpoint_folders import LOCK, FolderLock, complete, is_locked
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.errors import CheckpointError, ConfigError
from gossamer.report.run_folder import claim_folder
from gossamer.sim.listener import Listener
from harnesses.checkpoints import JOB, names, save, trained


def in_use(folder: Path) -> list[str]:
    """Return the tensor files in a folder that this process has mapped or open."""
    opened = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
    paths = [*Path("/proc/self/maps").read_text().split(), *opened]
    return [path for path in paths if str(folder) in path and ".safetensors" in path]


linux_only = pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="reads /proc")


@linux_only
def test_a_worker_keeps_no_file_of_its_checkpoint(tmp_path: Path) -> None:
    checkpoints, (replica, blank) = save(tmp_path, 3), trained(0)
    state = checkpoints.load(3, replica, blank)
    assert state.rounds_completed == 3 and (replica.parameters == 3).all()
    assert in_use(tmp_path) == []
    assert checkpoints.load_moments(replica) == 3
    assert in_use(tmp_path) == []


@linux_only
def test_a_resumed_simulation_keeps_no_file_of_its_checkpoint(tmp_path: Path) -> None:
    run = {"method": JOB.method, "task": JOB.task, "workers": 2, "checkpoint_dir": tmp_path}
    gm.simulate(**run, rounds=4, checkpoint_every=1)
    seen: list[list[str]] = []

    class Looking(Listener):
        def on_event(self, kind: str, fields: dict[str, Any]) -> None:
            if kind == "round":
                seen.append(in_use(tmp_path))

    older = min(complete(tmp_path).values())
    gm.simulate(**run, rounds=4, checkpoint_every=1, resume=older, listener=Looking())
    assert seen and not any(seen)


def test_tensors_are_read_in_pieces_as_the_library_has_written_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stored_tensors, "PIECE_BYTES", 16)
    tensors = {
        "matrix": torch.arange(15.0).reshape(3, 5),
        "halves": torch.arange(11, dtype=torch.bfloat16),
        "flags": torch.tensor([True, False]),
        "scalar": torch.tensor(7),
        "empty": torch.zeros(0, 2),
    }
    save_file(tensors, tmp_path / "file", metadata={"format": "pt"})
    stored = StoredTensors(tmp_path / "file")
    assert set(stored) == set(tensors)
    for name, tensor in tensors.items():
        assert stored[name].dtype == tensor.dtype and torch.equal(stored[name], tensor)
    strided = torch.zeros(5, 3).T
    stored.read_into("matrix", strided)
    assert torch.equal(strided, tensors["matrix"])
    save_file({"other": torch.ones(100)}, tmp_path / "file")
    with pytest.raises(CheckpointError, match="has changed while it was read"):
        stored["matrix"]


def test_a_file_that_cannot_be_removed_stops_no_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    checkpoints, unlink = save(tmp_path, 1), os.unlink

    def unlink_unless_busy(path: Any, **options: Any) -> None:
        if Path(path).name == ".nfs01":
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))
        unlink(path, **options)

    with monkeypatch.context() as patched:
        patched.setattr(os, "unlink", unlink_unless_busy)
        for rounds in (1, 1, 2, 3, 4):  # replaced twice, then too old
            if 1 in complete(tmp_path):
                (tmp_path / "round-000001/.nfs01").touch()
            checkpoints.save(*trained(rounds))
    assert list(complete(tmp_path)) == [2, 3, 4]
    assert caplog.text.count("cannot be removed") == 3
    checkpoints.save(*trained(5))
    assert names(tmp_path) == ["round-000003", "round-000004", "round-000005"]


def test_a_lock_holds_between_nfs_clients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flock = fcntl.flock

    def as_between_clients(descriptor: int, operation: int) -> None:
        """See "NFS details" in flock(2). The lock of a directory is known to its client only."""
        is_read_only = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            if operation & fcntl.LOCK_EX and is_read_only:
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", as_between_clients)
    assert not is_locked(tmp_path) and list(tmp_path.iterdir()) == []
    held = FolderLock(tmp_path)
    assert is_locked(tmp_path)
    with pytest.raises(ConfigError, match="another process is writing"):
        FolderLock(tmp_path)
    held.release()
    assert not is_locked(tmp_path) and list(tmp_path.iterdir()) == []


def test_a_lock_that_changes_hands_has_one_holder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first holder removes the file after the second has opened it."""
    first, flock = FolderLock(tmp_path), fcntl.flock

    def after_release(descriptor: int, operation: int) -> None:
        first.release()
        flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", after_release)
    second = FolderLock(tmp_path)
    assert is_locked(tmp_path)
    second.release()


def test_the_lock_file_of_a_killed_process_counts_for_nothing(tmp_path: Path) -> None:
    (tmp_path / LOCK).touch()
    assert not is_locked(tmp_path)
    assert claim_folder(tmp_path) is False
    FolderLock(tmp_path).release()
