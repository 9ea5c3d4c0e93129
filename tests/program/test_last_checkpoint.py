"""A large program's model comes first, and its last checkpoint after its loop."""

import errno
import gc
import math
import threading
import weakref
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.bucket.home import Home
from gossamer.cluster.checkpoints import checkpoint, host_copies
from gossamer.cluster.process.ending import late_sites
from gossamer.cluster.process.ending.ending import Ending
from gossamer.cluster.process.saving import saver
from gossamer.cluster.process.saving.saver import finish_last_checkpoints
from gossamer.core.files.checkpoint_folders import complete, read_sealed
from gossamer.core.files.run_files import FINAL
from gossamer.core.redaction import COPIED_TO
from gossamer.errors import RunFailed
from harnesses.checkpoints import damage
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.notices import Notices
from harnesses.polling import wait_until

pytestmark = pytest.mark.extended

ROWS = 64
MODEL_BYTES = 4 * 2 * ROWS * ROWS
DILOCO = gm.DiLoCo(inner_steps=2)


class Disk:
    """Holds the writing of last checkpoints back until `open`, or lets it fail."""

    def __init__(self) -> None:
        self.is_open = threading.Event()
        self.is_full = False
        self._write = checkpoint.write_with_checksums

    def write(self, path: Path, tensors: dict[str, Tensor]) -> Any:
        if threading.current_thread().name == "gossamer-last-checkpoint":
            assert self.is_open.wait(PATIENCE_S)
            if self.is_full:
                raise OSError(errno.ENOSPC, "No space left on device")
        return self._write(path, tensors)

    def open(self) -> None:
        self.is_open.set()
        finish_last_checkpoints()


@pytest.fixture(autouse=True)
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    disk = Disk()
    monkeypatch.setattr(checkpoint, "write_with_checksums", disk.write)
    monkeypatch.setattr(checkpoint, "SMALL_BYTES", 1000)
    monkeypatch.setattr("gossamer.cluster.process.worker.SMALL_BYTES", 1000)
    monkeypatch.setattr("gossamer.cluster.process.base.LONG_VECTOR", math.inf)
    yield disk
    disk.open()


class Site:
    def __init__(self, worker: int = 0) -> None:
        self.worker = worker
        self.has_entered = threading.Event()
        weights = torch.linspace(-1, 1, ROWS * ROWS).view(ROWS, ROWS)
        self.model = nn.ParameterList([weights.clone(), -weights])
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.01)

    def train(self, address: str, folder: Path | str, others: Sequence[Site]) -> Site:
        given = {"model": self.model, "optimizer": self.optimizer, "worker": self.worker}
        with gm.join(address, folder=folder, checkpoint_every=3, **given) as self.run:
            self.first_round = self.run.rounds_completed
            self.has_entered.set()
            while not self.run.over:
                for other in others:  # or the run may end before that site is back
                    other.has_entered.wait(1.0)
                for parameter in self.model:
                    parameter.grad = (parameter.data * (2 + self.worker)).sin()
                self.optimizer.step()
                self.run.step(1.0, num_samples=1)
        return self

    def weights(self) -> dict[str, Tensor]:
        return dict(self.model.state_dict())


def train(
    folder: Path, rounds: int, method: gm.Method = DILOCO, workers: int = 1, url: str | None = None
) -> list[Site]:
    folder.mkdir(exist_ok=True)
    for store in folder.glob("run.sqlite*"):
        store.unlink()
    with (
        coordinator_and_syncers(folder, method, workers=workers, rounds=rounds) as address,
        ThreadPoolExecutor(workers) as threads,
    ):
        sites = [Site(worker) for worker in range(workers)]
        return list(threads.map(lambda site: site.train(address, url or folder, sites), sites))


def assert_equal(one: Any, other: Any) -> None:
    torch.testing.assert_close(one, other, rtol=0, atol=0)


@pytest.mark.standard
def test_a_longer_run_is_unharmed_by_what_the_program_does_after_its_loop(
    tmp_path: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (site,) = train(Path("run"), rounds=2)
    monkeypatch.chdir("/")
    root = tmp_path / "run/worker-000"
    assert 2 not in complete(root)
    assert_equal(load_file(root / "model/model.safetensors"), site.weights())
    for parameter in site.model:
        parameter.data.zero_()
        site.optimizer.state[parameter]["exp_avg"].fill_(7)
    model = weakref.ref(site.model)
    site.run.keep_model()
    del site, parameter
    gc.collect()
    assert model() is None
    disk.is_open.set()  # the next run waits for the rest
    (longer,) = train(tmp_path / "run", rounds=4)
    (unbroken,) = train(tmp_path / "other", rounds=4)
    assert longer.first_round == 2
    assert_equal(longer.weights(), unbroken.weights())


@pytest.mark.parametrize(
    "method", [DILOCO, gm.DecoupledDiLoCo(inner_steps=4)], ids=["diloco", "default"]
)
def test_the_weights_are_written_once_and_load_without_the_checkpoint(
    tmp_path: Path, method: gm.Method
) -> None:
    first, second = train(tmp_path, rounds=2, method=method, workers=2)
    files = [*(tmp_path / "worker-001/model").iterdir(), tmp_path / "worker-001" / FINAL]
    assert MODEL_BYTES < sum(path.stat().st_size for path in files) < 1.1 * MODEL_BYTES
    assert not complete(tmp_path / "worker-001")
    replica = second.run.engine.replica
    replica.parameters.zero_()
    run_id = second.run.summary["run_id"]
    assert late_sites.load_saved(replica, Home(tmp_path), run_id, 2, [1], is_averaged=False)
    assert replica.parameters.equal(nn.utils.parameters_to_vector(first.model))


def test_a_bucket_gets_the_model_first_and_then_the_checkpoint(tmp_path: Path, disk: Disk) -> None:
    bucket = tmp_path / "bucket"
    url = f"{tmp_path / 'run'}{COPIED_TO}{bucket.as_uri()}"
    (site,) = train(tmp_path, rounds=2, url=url)
    assert not complete(bucket / "worker-000")
    replica = site.run.engine.replica
    expected = replica.parameters.clone()
    replica.parameters.zero_()
    elsewhere = Home(tmp_path / "late", bucket.as_uri())
    run_id = site.run.summary["run_id"]
    assert late_sites.load_saved(replica, elsewhere, run_id, 2, [0], is_averaged=False)
    assert replica.parameters.equal(expected)
    disk.open()
    assert read_sealed(bucket / "worker-000/round-000002")["steps_completed"] == 4


def test_a_full_disk_costs_one_warning(tmp_path: Path, disk: Disk, notices: Notices) -> None:
    disk.is_full = True
    train(tmp_path, rounds=4)
    disk.open()
    (text,) = notices.texts("checkpoint_failed")
    assert "round-000004" in text and "No space left" in text
    assert list(complete(tmp_path / "worker-000")) == [3]


def test_on_a_tight_disk_the_program_saves_first(
    tmp_path: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "gossamer.cluster.process.saving.checkpointer.LastCheckpoint",
        lambda *given: saver.LastCheckpoint(*given[:-1], Mock(free_bytes=lambda: 1)),
    )
    disk.is_open.set()
    (site,) = train(tmp_path, rounds=2)
    site.run._process.last_checkpoint._thread.join(0.3)
    assert not complete(tmp_path / "worker-000")
    disk.open()
    assert list(complete(tmp_path / "worker-000")) == [2]


def test_without_memory_for_a_copy_it_is_written_before_the_loop_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_copies, "free_host_bytes", lambda: 1000)
    train(tmp_path, rounds=2)
    assert list(complete(tmp_path / "worker-000")) == [2]


def test_the_loop_does_not_wait_for_an_earlier_checkpoint(
    tmp_path: Path, disk: Disk, notices: Notices, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = checkpoint.write_with_checksums

    def write_slowly(path: Path, tensors: dict[str, Tensor]) -> Any:
        if path.parent.name.startswith(".round-000003"):
            wait_until(lambda: not path.parent.exists())
        return write(path, tensors)

    monkeypatch.setattr("gossamer.cluster.process.base.LONG_VECTOR", 0)
    monkeypatch.setattr(checkpoint, "write_with_checksums", write_slowly)
    train(tmp_path, rounds=4)
    disk.open()
    assert list(complete(tmp_path / "worker-000")) == [4]
    assert not notices.texts("checkpoint_failed")


def test_an_ending_that_fails_leaves_the_checkpoint_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Ending, "_average", Mock(side_effect=RunFailed("the others are gone")))
    with suppress(RunFailed):
        train(tmp_path, rounds=2)
    assert list(complete(tmp_path / "worker-000")) == [2]
    assert not (tmp_path / "worker-000/model").exists()


@pytest.mark.parametrize("damaged", [(0,), (0, 1)], ids=["one", "all"])
def test_a_resume_never_trains_on_a_damaged_checkpoint(
    tmp_path: Path, disk: Disk, notices: Notices, damaged: tuple[int, ...]
) -> None:
    disk.open()
    train(tmp_path / "run", rounds=4, workers=2)
    disk.open()
    for worker in damaged:
        damage(tmp_path / f"run/worker-00{worker}/round-000004/worker.safetensors", "parameters")
    sites = train(tmp_path / "run", rounds=24, workers=2)
    assert len(notices.texts("checkpoint_damaged")) == len(damaged)
    assert_equal(sites[0].weights(), sites[1].weights())
    assert all(weights.abs().max() < 2 for weights in sites[0].weights().values())
    if len(damaged) == 2:
        assert min(site.first_round for site in sites) == 3
    else:
        assert sites[1].first_round == 4
