"""Only one run, and only its newest coordinator, writes to a URL."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

from gossamer.cluster.bucket.owner import OWNER, Claim
from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.coordinator.bucket import fetch_store
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.net.certs import Credentials, issue
from gossamer.errors import CheckpointError, ConfigError, NotOwner
from harnesses.command_line import folder, gossamer
from harnesses.coordinators import Worker, running, settings
from harnesses.polling import wait_until
from harnesses.ports import reserve_address
from launch.test_started_sites import Machines, machines

__all__ = ["folder", "gossamer", "machines"]
pytestmark = pytest.mark.usefixtures("folder")

PROGRAM = """
import os, time, torch, gossamer as gm
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = gm.join(model=model, optimizer=optimizer)
for step in run.steps(16):
    print(f"step {step}.", flush=True)
    while step == 9 and os.path.exists("hold"):
        time.sleep(0.1)
    optimizer.zero_grad()
    loss = (model.weight - 5).square().sum()
    loss.backward()
    optimizer.step()
    run.step(loss)
"""


def new_keys(certs: Path) -> Credentials:
    issue(certs, 1)
    return Credentials.load(certs, "coordinator")


def content(bucket: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in bucket.rglob("*") if path.is_file()}


async def test_other_keys_are_refused_until_they_name_the_owner(tmp_path: Path) -> None:
    old, new = new_keys(tmp_path / "old"), new_keys(tmp_path / "new")
    url, store = (bucket := tmp_path / "bucket").as_uri(), tmp_path / "second/run.sqlite"
    async with running(tmp_path / "first", old, bucket=url) as (first, _):
        pass
    before, owner = content(bucket), old.authority[:8]
    for claim in Claim(new), Claim(new, "another"), Claim(None):
        with pytest.raises(NotOwner, match=f"--take-over {owner}"):
            fetch_store(url, store, claim)
    racing = Coordinator(settings(tmp_path / "found-it-empty", bucket=url), credentials=new)
    with pytest.raises(NotOwner):
        await racing.start()
    await racing.close()
    assert content(bucket) == before and not store.exists()

    fetch_store(url, store, Claim(new, owner))
    async with running(store.parent, new, bucket=url, take_over=owner) as (second, _):
        assert second.membership.run_id == first.membership.run_id
    fetch_store(url, store, Claim(new))
    with pytest.raises(NotOwner):
        fetch_store(url, tmp_path / "first/run.sqlite", Claim(old))


async def test_a_replaced_coordinator_writes_no_more(tmp_path: Path) -> None:
    url = (bucket := tmp_path / "bucket").as_uri()
    async with running(tmp_path / "first", bucket=url) as (first, address):
        owner = (bucket / OWNER).read_bytes()
        failing = Coordinator(settings(tmp_path / "same-port", bucket=url, listen=address))
        with pytest.raises(ConfigError):
            await failing.start()
        await failing.close()
        assert (bucket / OWNER).read_bytes() == owner
        async with running(tmp_path / "second", bucket=url):
            with pytest.raises(NotOwner, match="has taken over"):
                await asyncio.wait_for(first.failed, 60)
        before = content(bucket)
    assert content(bucket) == before


async def test_an_older_run_with_the_same_keys_is_refused(tmp_path: Path) -> None:
    url = (tmp_path / "bucket").as_uri()
    async with running(tmp_path / "first", workers=1, bucket=url) as (first, address):
        worker = Worker(address)
        await worker.join()
        await worker.sees(lambda view: view.phase == "running")
        await worker.report(7, 7)
        await worker.die()
    for _ in range(first._saves + 1):  # its store seems the newer one
        async with running(tmp_path / "other"):
            pass
    with pytest.raises(NotOwner, match="holds another run"):
        fetch_store(url, tmp_path / "other/run.sqlite")


@pytest.mark.parametrize(("text", "said"), [("{", "damaged"), ('{"schema_version": 2}', "version")])
def test_an_owner_that_cannot_be_read_is_kept(tmp_path: Path, text: str, said: str) -> None:
    (tmp_path / OWNER).write_text(text)
    with pytest.raises((CheckpointError, ConfigError), match=said):
        Claim(None).hold(UrlStore(tmp_path.as_uri()))
    assert (tmp_path / OWNER).read_text() == text


def test_a_take_over_that_would_be_ignored_is_refused(gossamer: Any) -> None:
    assert "no bucket" in gossamer("coordinator", "--workers=1", "--take-over=x").error_line
    gossamer("prepare", "--workers=1", "--out=run", "--coordinator", reserve_address())
    site = gossamer("start", "run/site-0.json", "--take-over=x", "--", "python")
    assert "--take-over: no process" in site.error_line


@pytest.mark.parametrize("run", ["recipe.toml", "--workers=1"])
def test_certificates_in_the_settings_count_as_keys(gossamer: Any, run: str) -> None:
    url = Path("bucket").absolute().as_uri()
    Claim(None).hold(UrlStore(url))
    new_keys(Path("keys"))
    refused = gossamer("coordinator", run, "--bucket", url, "--set=cluster.certificates=keys")
    assert "--take-over local" in refused.error_line and not Path("coordinator.sqlite").exists()


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
def test_a_live_run_is_kept_from_a_second_and_then_taken_over(
    gossamer: Any, machines: Machines
) -> None:
    Path("train.py").write_text(PROGRAM)
    Path("hold").touch()
    bucket = Path("bucket").absolute()
    for name in "old", "new":
        run = "--workers=1", "--method=diloco:inner_steps=4", f"--bucket={bucket.as_uri()}"
        run += ("--set=cluster.checkpoint_every=1",)  # or timing decides which rounds are uploaded
        gossamer("prepare", *run, "--coordinator", reserve_address(), "--out", name)
    machines.start("old/coordinator.json")
    machines.start("old/site-0.json", "--", "python", "train.py")
    wait_until((bucket / "worker-000/round-000002/state.json").exists)
    machines.start("new/coordinator.json")
    advice = re.findall(r"--take-over \w+", machines.end("new/coordinator.json", 2))[0]

    machines.start("new/coordinator.json", *advice.split())
    assert "has taken over" in machines.end("old/coordinator.json", 2)
    Path("hold").unlink()
    machines.await_line("old/site-0.json", "belongs to a run with other keys")
    assert not (bucket / "worker-000/round-000003").exists()
    machines.processes["old/site-0.json"].kill()
    machines.start("new/site-0.json", "--", "python", "train.py")
    steps = re.findall(r"^step (\d+)\.", machines.end("new/site-0.json", 0), re.MULTILINE)
    assert list(map(int, steps)) == list(range(8, 16))
    machines.end("new/coordinator.json", 0)


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
def test_the_syncer_of_a_replaced_coordinator_uploads_no_last_merge(
    gossamer: Any, machines: Machines
) -> None:
    Path("train.py").write_text(PROGRAM)
    Path("hold").touch()
    url = Path("bucket").absolute().as_uri()
    gossamer(
        "prepare",
        "--workers=1",
        "--bucket",
        url,
        "--coordinator",
        machines.address,
        "--out=run",
        "--set=method.inner_steps=4",
    )
    machines.start("run/coordinator.json", "--out=disk")
    machines.start("run/site-0.json", "--", "python", "train.py")
    machines.await_line("run/site-0.json", "step 9.")
    wait_until(lambda: any(Path("disk").glob("syncer-000/merge-*")))
    Claim(Credentials.load("run/certs", "coordinator")).hold(UrlStore(url))
    assert "has taken over" in machines.end("run/coordinator.json", 2)
    assert not any(Path("bucket").glob("syncer-000/merge-*"))
