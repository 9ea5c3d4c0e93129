"""Checkpoints that are written while a worker trains."""

import threading
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

import gossamer as gm
from gossamer.cluster.checkpoints import checkpoint, host_copies
from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.host_copies import HostCopies
from gossamer.cluster.checkpoints.tensor_file import write_tensors
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.process import base
from gossamer.cluster.process.saving import saver
from gossamer.core.files import checkpoint_folders
from gossamer.errors import Interrupted
from harnesses.checkpoints import trained
from harnesses.joining import PATIENCE_S, Seen, coordinator, train
from harnesses.toy_tasks import TinyMLP


class Worker:
    """A loop with `gm.join`, whose model counts as large, and whose disk the test can hold."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._folder = folder
        self.checkpoints = folder / "run" / "worker-000"
        self.disk = threading.Event()
        self.rounds: list[int] = []
        self.warnings: list[str] = []
        self.model = TinyMLP(num_hidden=8).build()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.9)
        monkeypatch.setattr(base, "LONG_VECTOR", 0)
        monkeypatch.setattr(checkpoint, "write_tensors", self._write)

    def _write(self, path: Path, tensors: Mapping[str, Tensor]) -> int:
        assert self.disk.wait(PATIENCE_S)
        return write_tensors(path, tensors)

    def _on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "boundary":
            self.rounds.append(fields["round"])
        if kind == "warning":
            self.warnings.append(fields["message"])
            if "waits for the disk" in fields["message"] or "being saved" in fields["message"]:
                self.disk.set()

    @contextmanager
    def joined(self, *, rounds: int, every: int) -> Iterator[Any]:
        method = gm.DiLoCo(inner_steps=2)
        with (
            coordinator(self._folder, method, workers=1, rounds=rounds) as address,
            gm.join(
                address,
                method=method,
                model=self.model,
                optimizer=self.optimizer,
                folder=self.checkpoints.parent,
                checkpoint_every=every,
                events=self._on_event,
            ) as run,
        ):
            try:
                yield run
            finally:
                self.disk.set()

    def train(self, run: Any, until: int) -> Seen:
        return train(run, self.model, self.optimizer, lambda: until)


@pytest.fixture
def worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Worker:
    return Worker(tmp_path, monkeypatch)


@pytest.mark.parametrize("is_staged", [False, True])
def test_training_continues_until_the_next_checkpoint_is_due(
    is_staged: bool, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_staged:  # as on a GPU with room
        monkeypatch.setattr(host_copies, "_staged_names", lambda tensors, _: set(tensors))
    monkeypatch.setattr(saver, "NOTICEABLE_S", 1e-9)
    with worker.joined(rounds=5, every=2) as run:
        parameters = worker.train(run, 2)[2]
        momentum = next(iter(worker.optimizer.state.values()))["momentum_buffer"].clone()
        worker.train(run, 3)
        assert not worker.warnings and set(worker.rounds) <= {0, 1}
        worker.train(run, 5)  # the disk stands still until the worker says that it waits
    assert worker.rounds == list(range(6))
    assert len(worker.warnings) == 1 and "checkpoint of round 2" in worker.warnings[0]
    assert WorkerCheckpoints(worker.checkpoints).numbers() == (2, 4, 5)
    saved = load_file(worker.checkpoints / "round-000002" / "worker.safetensors")
    for name in ("parameters", "state.anchor"):  # in the order of the flat vector
        assert torch.equal(saved[name].sort().values, parameters.sort().values)
    name, _ = next(worker.model.named_parameters())
    assert torch.equal(saved[f"moments.{name}.momentum_buffer"], momentum)


def test_without_room_for_a_copy_training_waits_and_says_so_once(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_copies, "free_host_bytes", lambda: 100)
    monkeypatch.setattr(HostCopies, "of", None)
    worker.disk.set()
    with worker.joined(rounds=3, every=1) as run:
        for completed in (1, 2, 3):
            worker.train(run, completed)
            assert WorkerCheckpoints(worker.checkpoints).numbers()[-1] == completed
    assert len(worker.warnings) == 1 and "100 B that are free" in worker.warnings[0]


def test_a_signal_ends_a_worker_when_its_newest_round_is_written(worker: Worker) -> None:
    stopped = pytest.raises(Interrupted, match="after saving round 1")
    with stopped, worker.joined(rounds=9, every=1) as run:
        worker.train(run, 1)
        run.network.call(run._process.end_after_round)
        run.network.result.exception(PATIENCE_S)  # it ends without another step
        worker.train(run, 9)
    assert WorkerCheckpoints(worker.checkpoints).numbers() == (1,)


def test_a_copy_has_the_parameters_once_and_keeps_its_memory() -> None:
    copies, addresses = HostCopies(), []
    for completed in (1, 2):
        tensors = Snapshot.at_boundary(*trained(completed), ()).tensors
        copy = copies.of(tensors)
        assert all(torch.equal(copy[name], tensors[name]) for name in tensors)
        assert copy["state.anchor"] is copy["parameters"] is not tensors["parameters"]
        addresses.append(copy)
    assert all(addresses[0][name] is addresses[1][name] for name in tensors)


def test_a_checkpoint_is_not_read_again_for_its_checksum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(checkpoint_folders, "_checksum_of", None)
        folder = WorkerCheckpoints(tmp_path).save(*trained(1))
    checksum = zlib.crc32((folder / "worker.safetensors").read_bytes())
    assert f'"worker.safetensors": {checksum}' in (folder / "state.json").read_text()


def test_a_round_that_would_outlast_the_grace_period_is_not_awaited(worker: Worker) -> None:
    worker.disk.set()
    left = threading.Event()
    with worker.joined(rounds=2, every=5) as run:
        worker.train(run, 1)
        assert run._process.shutdown.round_s > 0
        run._process.shutdown.round_s = 7200.0
        run.network.call(run._process.end_within, 3600.0, left.set)
        assert left.wait(PATIENCE_S)
        worker.train(run, 2)
