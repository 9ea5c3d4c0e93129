"""A site's own data stays at the site: a marked text is in no file of another machine."""

import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import gossamer as gm
from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.user_state import USER_FILE, encode_state
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.net.certs import Credentials, issue
from gossamer.cluster.process.saving.state_copies import CopiesAtCoordinator, opened
from gossamer.cluster.process.state_source import load_from_bucket
from gossamer.program.trainer_run import TrainerRun
from harnesses.checkpoints import trained
from harnesses.coordinators import Worker, running
from harnesses.joining import PATIENCE_S, coordinator, with_syncers
from harnesses.notices import Notices
from harnesses.polling import wait_until

pytestmark = pytest.mark.filterwarnings("ignore:this worker has left the run")

LOCAL_SGD = gm.LocalSGD(inner_steps=2)
HOLDERS = ("worker-1", "worker-0", "coordinator")


def mark(worker: int) -> str:
    return f"patient record of clinic {worker}"


class Packed(IterableDataset[Any]):
    """An endless stream of numbers, whose state has the rest of a private document."""

    def __init__(self, worker: int) -> None:
        self.position = 0
        self.rest = mark(worker)

    def __iter__(self) -> Iterator[int]:
        while True:
            self.position += 1
            yield self.position - 1

    def state_dict(self) -> dict[str, Any]:
        return {"position": self.position, "rest": self.rest}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.position = state["position"]
        self.rest = state["rest"]


def machines_with(text: str, root: Path) -> set[str]:
    """Return the machines, which are the folders in `root`, that have a text in any file."""
    files = (path for path in root.rglob("*") if path.is_file())
    return {path.relative_to(root).parts[0] for path in files if text.encode() in path.read_bytes()}


def undeclared(run: Any, data: Packed) -> Any:
    return data


def by_shard(run: Any, data: Packed) -> Any:
    return run.prepare(DataLoader(data), shard=False)


def by_adapter(run: Any, data: Packed) -> Any:
    TrainerRun(run, shard=False)  # as torchtitan's --own-data does
    return data


def run_two_sites(
    root: Path,
    method: Any,
    declare: Callable[[Any, Packed], Any],
    *,
    fails: bool = False,
    certificates: Path | None = None,
    **settings: Any,
) -> None:
    """Train with a folder for each machine; with `fails`, site 1 raises an error with its text."""

    def site(worker: int) -> None:
        model = nn.Linear(1, 1)
        data = Packed(worker)
        folder = root / f"site-{worker}"
        own: dict[str, Any] = {"worker": worker, "folder": folder, "certificates": certificates}
        run = gm.join(address, method=method, model=model, **own)
        batches = declare(run, data)
        run.use(model, state={"data": data})
        with suppress(KeyError), run:
            for _ in batches:
                if fails and worker == 1 and run.rounds_completed == 2:
                    raise KeyError(mark(worker))
                if not run.step():
                    break

    hub = root / "coordinator"
    hub.mkdir()
    with (
        ThreadPoolExecutor(2) as threads,
        with_syncers(hub, method, 2, 4, certificates, **settings) as (address, _),
    ):
        list(threads.map(site, range(2), timeout=PATIENCE_S))


@pytest.mark.standard("shard")
@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "declare", "settings"),
    [
        pytest.param(LOCAL_SGD, by_shard, {}, id="shard"),
        pytest.param(LOCAL_SGD, by_adapter, {}, id="adapter"),
        pytest.param(gm.DecoupledDiLoCo(), undeclared, {"data_weights": "equal"}, id="weights"),
    ],
)
def test_the_state_of_own_data_is_only_at_its_site(
    method: Any, declare: Any, settings: dict[str, Any], tmp_path: Path
) -> None:
    run_two_sites(tmp_path, method, declare, **settings)
    for worker in range(2):
        assert machines_with(mark(worker), tmp_path) == {f"site-{worker}"}


@pytest.mark.extended
def test_the_coordinator_cannot_read_the_state_of_data_that_nobody_has_called_private(
    tmp_path: Path,
) -> None:
    issue(tmp_path / "certs", 2)
    run_two_sites(tmp_path, LOCAL_SGD, undeclared, certificates=tmp_path / "certs")
    assert machines_with(mark(1), tmp_path) == {"site-1"}
    copy = next(tmp_path.glob("coordinator/*.states/*/1/*")).read_bytes()
    own, *others = (Credentials.load(tmp_path / "certs", name) for name in HOLDERS)
    assert mark(1).encode() in (opened(copy, own) or b"")
    assert [opened(copy, other) for other in (*others, None)] == [None] * 3


async def test_a_site_gets_its_copy_back_with_its_own_key_only(
    notices: Notices, tmp_path: Path
) -> None:
    issue(tmp_path / "certs", 2)
    own, other, _ = (Credentials.load(tmp_path / "certs", name) for name in HOLDERS)
    async with running(tmp_path, workers=1) as (_, address):
        worker = Worker(address)
        await worker.join()
        await CopiesAtCoordinator(worker.client, None).keep(1, b"as in 0.11.0")
        copies = CopiesAtCoordinator(worker.client, own)
        await copies.keep(2, b"position")
        assert [await copies.find(index, -1) for index in (1, 2)] == [b"as in 0.11.0", b"position"]
        assert await CopiesAtCoordinator(worker.client, other).find(2, -1) == b""
        await worker.die()
    assert "new key" in notices.texts("state_not_restored")[0]


@pytest.mark.extended
def test_the_search_finds_the_state_in_one_users_run_without_keys(tmp_path: Path) -> None:
    run_two_sites(tmp_path, LOCAL_SGD, undeclared)
    assert machines_with(mark(1), tmp_path) == {"site-1", "coordinator"}


@pytest.mark.extended
def test_an_exception_is_reported_by_its_type(tmp_path: Path) -> None:
    issue(tmp_path / "certs", 2)
    run_two_sites(tmp_path, LOCAL_SGD, undeclared, fails=True, certificates=tmp_path / "certs")
    assert machines_with(mark(1), tmp_path) == {"site-1"}
    assert "coordinator" in machines_with("KeyError", tmp_path)


@pytest.mark.extended
def test_a_site_is_told_that_its_state_goes_to_its_bucket(notices: Notices, tmp_path: Path) -> None:
    folder = f"{tmp_path}/site -> file://{tmp_path}/bucket"
    with coordinator(tmp_path, LOCAL_SGD, workers=1, rounds=2, data_weights="equal") as address:
        given: dict[str, Any] = {"model": nn.Linear(1, 1), "state": {"data": Packed(0)}}
        with gm.join(address, method=LOCAL_SGD, folder=folder, **given) as run:
            while run.step():
                pass
    assert machines_with(mark(0), tmp_path) == {"site", "bucket"}
    (text,) = notices.texts("state_in_bucket")
    assert f"{tmp_path}/bucket" in text


def test_a_borrowed_checkpoint_comes_without_the_lenders_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lender, state = trained(4)
    snapshot = Snapshot.of_worker(lender, state).with_user_state({"data": [encode_state(mark(1))]})
    written = WorkerCheckpoints(tmp_path / "bucket", "run").write(snapshot)
    assert (written / USER_FILE).exists()
    downloads = []
    get = UrlStore.get

    def noting(store: UrlStore, name: str, path: Path) -> None:
        downloads.append(path.name)
        get(store, name, path)

    monkeypatch.setattr(UrlStore, "get", noting)
    borrower, blank = trained(0)
    theirs = Home(tmp_path / "lent", f"file://{tmp_path}/bucket")
    assert load_from_bucket(theirs, 4, borrower, blank).rounds_completed == 4
    assert torch.equal(borrower.parameters, lender.parameters)
    assert sorted(downloads) == ["state.json", "worker.safetensors"]


@pytest.mark.extended
def test_a_restarted_site_reads_on_from_its_own_copy(tmp_path: Path) -> None:
    """Its checkpoint is of round 2, and only the copy has the position after round 3."""
    done = threading.Event()

    def train(worker: int, until: Callable[[list[int]], bool]) -> list[int]:
        model = nn.Linear(1, 1)
        data = Packed(worker)
        folder = tmp_path / f"site-{worker}"
        run = gm.join(address, method=LOCAL_SGD, model=model, worker=worker, folder=folder)
        run.use(model, state={"data": data})
        seen: list[int] = []
        batches = iter(by_adapter(run, data))
        with run:
            while not run.over and not until(seen):
                seen.append(next(batches))
                run.step()
        return seen

    def is_copied(seen: list[int]) -> bool:
        if len(seen) == 6:
            wait_until(lambda: any(tmp_path.glob("site-1/*/.states/*/*-3.safetensors")))
        return len(seen) == 6

    with (
        coordinator(tmp_path, LOCAL_SGD, workers=2, rounds=10**6, linger_s=0.0) as address,
        ThreadPoolExecutor(1) as thread,
    ):
        donor = thread.submit(train, 0, lambda _: done.wait(0.02))
        try:
            seen = train(1, is_copied)
            for checkpoint in tmp_path.glob("site-1/*/round-000003"):
                shutil.rmtree(checkpoint)
            seen += train(1, lambda seen: len(seen) == 4)
        finally:
            done.set()
        donor.result(PATIENCE_S)
    assert seen == list(range(10))
