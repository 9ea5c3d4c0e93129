"""The coordinator's store outlives its machine in the bucket, and a full disk in memory."""

import resource
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from gossamer.cluster.coordinator.bucket import fetch_store
from gossamer.cluster.coordinator.store import Store
from gossamer.errors import RunFailed
from harnesses.coordinators import Worker, running
from harnesses.notices import Notices


async def test_an_empty_or_old_machine_takes_the_buckets_store(tmp_path: Path) -> None:
    url, first = f"file://{tmp_path}/bucket", tmp_path / "first"
    async with running(first, workers=1, bucket=url):
        pass
    shutil.copytree(first, tmp_path / "old")
    async with running(first, workers=1, bucket=url) as (before, address):
        worker = Worker(address)
        await worker.join()
        await worker.sees(lambda view: view.phase == "running")
        await worker.report(7, 7)
        await worker.client.copy_state(7, b"position")
        await worker.die()
    for machine in (tmp_path / "empty", tmp_path / "old"):
        fetch_store(url, machine / "run.sqlite")
        async with running(machine, workers=1) as (after, _):
            assert (after.status().run_id, after.status().round) == (before.membership.run_id, 7)
            assert after.history.counts()["entry", 0] == 1
        assert [own.read_bytes() for own in machine.rglob("*.safetensors")] == [b"position"]
        newer = (machine / "run.sqlite").read_bytes()
        fetch_store(url, machine / "run.sqlite")
        assert (machine / "run.sqlite").read_bytes() == newer


def test_an_unreadable_copy_is_not_taken_for_a_new_run(tmp_path: Path) -> None:
    (tmp_path / "coordinator" / "state.json").mkdir(parents=True)
    with pytest.raises(RunFailed, match="might begin again"):
        fetch_store(f"file://{tmp_path}", tmp_path / "run.sqlite")


def test_nothing_is_lost_while_the_disk_is_full(notices: Notices, tmp_path: Path) -> None:
    events = [("said", {"text": f"it's {number}" * 2000}) for number in range(40)]
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with closing(Store(tmp_path / "store", outlasts_disk=True)) as store:
        resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, limits[1]))
        try:
            for number, event in enumerate(events):
                store.save(number, {}, [event])
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        assert store.events() == events and len(notices.problems) == 1
    with closing(Store(tmp_path / "store")) as store:
        assert store.events() == events
