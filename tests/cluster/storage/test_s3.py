"""Copies at an S3 URL, against moto's server on loopback."""

import itertools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import pytest
import torch
from safetensors.torch import load_file

from gossamer.cluster.bucket import remote
from gossamer.cluster.checkpoints.abandoned import ROLLBACKS, write_rollbacks
from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.state_copies import copies_folder
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.coordinator.bucket import fetch_store
from gossamer.core.files.checkpoint_folders import complete
from gossamer.errors import CheckpointError, ConfigError
from gossamer.launch.fetching import export_url
from gossamer.runtime.membership.protocol import Rollback
from harnesses.checkpoints import save
from harnesses.coordinators import running
from harnesses.notices import Notices
from harnesses.url_copies import copy_now, copy_of

pytestmark = [pytest.mark.extended, pytest.mark.slow]


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A client of a new server with the bucket "bucket". No key or setting of the user is read."""
    from moto.s3.models import s3_backends
    from moto.server import ThreadedMotoServer

    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, str(tmp_path / "none"))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(remote, "LAST_PAUSES_S", ())
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
    options = {"endpoint_url": endpoint, "key": "dummy", "secret": "dummy"}
    monkeypatch.setitem(fsspec.config.conf, "s3", options)
    client = fsspec.filesystem("s3", skip_instance_cache=True, use_listings_cache=False)
    client.mkdir("bucket")
    yield client
    server.stop()
    for bucket in list(s3_backends["123456789012"]["aws"].buckets.values()):
        for upload in bucket.multiparts.values():
            upload.dispose()
    s3_backends["123456789012"]["aws"].reset()


@pytest.mark.standard
def test_killed_uploads_go_and_the_newest_checkpoint_comes_back(
    notices: Notices, s3: Any, tmp_path: Path
) -> None:
    s3.pipe("bucket/run/round-000002/worker.safetensors", b"its state.json never came")
    for key in ("run/round-000002/more.safetensors", "run-of-another/file"):
        s3.call_s3("create_multipart_upload", Bucket="bucket", Key=key)
    for rounds in (3, 4, 5):
        save(tmp_path / "here", rounds)
        copy_now(copy_of(tmp_path / "here", "s3://bucket/run"))
    assert s3.ls("bucket/run") == ["bucket/run/round-000004", "bucket/run/round-000005"]
    uploads = s3.list_multipart_uploads("bucket")
    assert [upload["Key"] for upload in uploads] == ["run-of-another/file"]
    copy_of(tmp_path / "new", "s3://bucket/run").bring_back(is_needed=True)
    assert list(complete(tmp_path / "new")) == [5] and notices.problems == []


@pytest.mark.standard
async def test_a_coordinator_continues_from_its_store_in_the_bucket(
    s3: Any, tmp_path: Path
) -> None:
    url, store = "s3://bucket/run", tmp_path / "new" / "run.sqlite"
    copy = copies_folder(tmp_path / "run.sqlite") / "run" / "0" / "0-7.safetensors"
    copy.parent.mkdir(parents=True)
    copy.write_bytes(b"position")
    fetch_store(url, tmp_path / "run.sqlite")
    async with running(tmp_path, bucket=url) as (before, _):
        pass
    fetch_store(url, store)
    async with running(store.parent) as (after, _):
        assert after.membership.run_id == before.membership.run_id
    assert (copies_folder(store) / "run" / "0" / copy.name).read_bytes() == b"position"


@pytest.mark.parametrize("url", ["s3://bukcet/run", "s3://bukcet"])
def test_a_mistyped_bucket_is_refused_and_not_created(
    notices: Notices, s3: Any, tmp_path: Path, url: str
) -> None:
    copy_of(tmp_path, "s3://bucket/new").bring_back(is_needed=True)
    copy = copy_of(tmp_path, url)
    with pytest.raises(ConfigError, match="there is no bucket 'bukcet'"):
        copy.bring_back(is_needed=False)
    save(tmp_path, 1)
    copy_now(copy)
    assert s3.ls("") == ["bucket"] and len(notices.problems) == 1


def test_a_refused_request_is_not_taken_for_an_empty_bucket(
    s3: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(tmp_path / "here", 1)
    copy_now(copy_of(tmp_path / "here", "s3://bucket/run"))
    with monkeypatch.context() as patched:
        patched.setattr("moto.settings.INITIAL_NO_AUTH_ACTION_COUNT", 0)  # it checks keys now
        with pytest.raises(CheckpointError, match=r"cannot read s3://bucket/run \(Permission"):
            copy_of(tmp_path / "new", "s3://bucket/run").bring_back(is_needed=True)


def test_an_export_averages_whole_checkpoints_and_follows_a_rollback(
    s3: Any, tmp_path: Path
) -> None:
    run, about = tmp_path / "run", {"model": {"trained parameter 0": "'weight' of shape [2]"}}
    for worker, rounds in itertools.product(range(2), (1, 2, 3)):
        tensors = {"parameters": torch.full((2,), 10.0 * rounds + worker)}
        tensors |= {"buffers": torch.zeros(0), "counters": torch.zeros(0, dtype=torch.int64)}
        own = WorkerCheckpoints(run / f"worker-00{worker}", "a" * 32)
        own.write(Snapshot(rounds, tensors, about))
    (run / "worker-001/round-000003/worker.safetensors").write_bytes(b"damaged")
    back = Rollback(
        generation=9, from_round=3, to_round=1, workers=(0, 1), skip_data=False, skipped_steps=0
    )
    for rounds in 2, 1:
        for path in filter(Path.is_file, run.rglob("*")):
            s3.pipe(f"bucket/run/{path.relative_to(run)}", path.read_bytes())
        out = tmp_path / f"model-{rounds}"
        assert export_url("s3://bucket/run", out).selection.rounds == rounds
        assert load_file(out / "model.safetensors")["weight"].tolist() == [10 * rounds + 0.5] * 2
        write_rollbacks(run / ROLLBACKS, "a" * 32, [back])
