"""Certificates that are revoked, or expire, during a run."""

import asyncio
import shutil
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import torch

from gossamer.cli import run
from gossamer.cluster.coordinator.client import Client, JoinRefused
from gossamer.cluster.coordinator.requests import callers
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.net import certs, validity
from gossamer.cluster.net.certs import VALID_FOR, Credentials, identity_of
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.traffic import Tag
from gossamer.errors import ConfigError, LinkFailed, OutOfSync
from harnesses.coordinators import ManualClock, Worker, running
from harnesses.polling import until
from harnesses.programs import make_job, warm_up
from harnesses.transports import connected


@pytest.fixture
def made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder with the authority's key; `old` beside it is a copy from before any revocation."""
    monkeypatch.setattr(callers, "CERTIFICATES_EVERY_S", 0.02)
    certs.issue(tmp_path / "made", 2, ["node.example"])
    shutil.copytree(tmp_path / "made", tmp_path / "old")
    return tmp_path / "made"


def warnings_of(it: Coordinator) -> str:
    return "\n".join(str(e.fields["message"]) for e in it.status().events if e.kind == "warning")


async def is_refused(address: str, credentials: Credentials) -> bool:
    client = Client(address, credentials=credentials)
    try:
        await client.status()
    except JoinRefused as refused:
        return refused.code == "revoked"
    finally:
        await client.close()
    return False


def edition_of(folder: Path) -> int:
    return identity_of((folder / "worker-1.pem").read_bytes()).edition


def test_the_command_replaces_the_certificate_and_says_what_to_do(
    made: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, other = Credentials.load(made, "worker-1"), Credentials.load(made, "worker-0")
    assert run(["certs", "--out", str(made), "--revoke", "worker-1"]) == 0
    assert f"copy {made / 'revoked.json'} beside its ca.pem" in capsys.readouterr().err
    assert Credentials.load(made, "worker-1").key != old.key
    assert Credentials.load(made, "worker-0") == other
    first = edition_of(made)
    certs.revoke(made, ["worker-1"])
    second = edition_of(made)
    assert 0 < first < second
    names = certs._alternatives(certs._load_certificate(made / "worker-1.pem"))
    assert [n.value for n in names] == ["worker-1", f"worker-1.edition-{second}", "node.example"]
    for path in made.glob("worker-1*"):
        path.unlink()
    certs.issue(made, 2, extend=True)
    assert edition_of(made) == second


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["--revoke", "coordinator"], "make new certificates in an empty folder"),
        (["--revoke", "worker-1", "--revoke", "1"], "such as worker-3"),
        (["--revoke", "worker-1", "--extend"], "--workers is missing"),
        (["--revoke", "worker-1", "--revoke", "worker-11"], "--revoke worker-11"),
        (["--revoke", "worker-11", "--workers", "11"], "worker-10"),
        (["--revoke", "syncer-7"], "--syncers"),
        (["--revoke", "relay"], "--relay"),
        ([], "--workers is missing"),
    ],
)
def test_a_wrong_command_changes_nothing(
    made: Path, capsys: pytest.CaptureFixture[str], words: list[str], why: str
) -> None:
    before = {path: path.read_bytes() for path in made.iterdir()}
    assert run(["certs", "--out", str(made), *words]) == 2
    assert why in " ".join(capsys.readouterr().err.split())
    assert {path: path.read_bytes() for path in made.iterdir()} == before


@pytest.mark.parametrize(("moved", "more"), [("worker-0*", []), ("worker-*", ["--workers", "2"])])
def test_a_certificate_that_was_moved_to_its_site_is_revoked(
    made: Path, moved: str, more: list[str]
) -> None:
    for path in made.glob(moved):
        path.unlink()
    assert run(["certs", "--out", str(made), "--revoke", "worker-0", *more]) == 0
    assert "worker-0" in (made / "revoked.json").read_text()


async def test_a_worker_that_trains_is_shut_out_and_its_replacement_gets_the_state(
    made: Path, tmp_path: Path
) -> None:
    about = {"workers": 2, "rounds": 100_000}
    options = {"method": "diloco", "hyperparameters": {"inner_steps": 2}, **about}
    job = make_job(options, lambda point, round_index: None)
    warm_up()
    own = Credentials.load(made, "coordinator")
    async with running(tmp_path, own, configuration=job.configuration, deadline=60.0, **about) as (
        it,
        address,
    ):

        def start(index: int) -> tuple[WorkerProcess, asyncio.Task[object]]:
            link = ProcessLink(address, credentials=Credentials.load(made, f"worker-{index}"))
            process = WorkerProcess(job, link, worker=index)
            return process, asyncio.create_task(process.run())

        (staying, stays), (lost, is_lost) = start(0), start(1)
        await until(lambda: lost.progress.rounds_completed)
        certs.revoke(made, ["worker-1"])
        with pytest.raises(JoinRefused, match="worker-1 was revoked"):
            await is_lost
        assert [loss.cause for loss in it.membership.losses] == ["revoked"]
        replacement, replaces = start(1)
        await until(lambda: replacement.progress.rounds_completed > lost.progress.rounds_completed)
        assert staying._transport._peer(1).edition == edition_of(made)
        for process, task in (staying, stays), (replacement, replaces):
            process.stop()
            task.cancel()
        await asyncio.gather(stays, replaces, return_exceptions=True)


async def test_peers_neither_take_from_nor_send_to_a_revoked_certificate(made: Path) -> None:
    values = torch.ones(3)
    async with connected(Limits(keepalive=20.0), certs=made, grace_s=0.0) as (here, lost):
        await lost.send(0, Tag("before", 0), values).delivered()
        await here.send(1, Tag("before", 0), values).delivered()
        certs.revoke(made, ["worker-1"])
        here.revoke({"worker-1": edition_of(made)})
        with pytest.raises(LinkFailed, match="was revoked"):
            await lost.send(0, Tag("after", 0), values).delivered()
        with pytest.raises(LinkFailed, match="has an unexpected certificate"):
            await here.send(1, Tag("after", 0), values).delivered()
        own = Credentials.load(made, "worker-1")
        new = GrpcTransport(1, here.run_id, listen="127.0.0.1:0", credentials=own)
        here.set_peer(1, await new.start())
        await here.send(1, Tag("anew", 0), values).delivered()
        await new.close(0.0)


@pytest.mark.parametrize("told_by", ["the list", "the replacement"])
async def test_a_revocation_outlasts_the_coordinator_and_the_run(
    made: Path, tmp_path: Path, told_by: str
) -> None:
    """The coordinator has a folder of its own, and no list there when it starts again."""
    elsewhere = tmp_path / "old"
    own, old = (Credentials.load(elsewhere, name) for name in ("coordinator", "worker-1"))
    listing = certs.revoke(made, ["worker-1"])[0]
    new = Credentials.load(made, "worker-1")
    async with running(tmp_path, own) as (it, address):
        assert not await is_refused(address, old)
        if told_by == "the list":
            (elsewhere / listing.name).write_text("{")
            await until(lambda: "not a list of revoked certificates" in warnings_of(it))
            shutil.copy(listing, elsewhere)
        else:
            assert not await is_refused(address, new)
        await until(lambda: "worker-1 are revoked" in warnings_of(it))
        assert await is_refused(address, old)
    (elsewhere / listing.name).unlink(missing_ok=True)
    for begin_again in (False, True):
        async with running(tmp_path, own, begin_again=begin_again) as (_, address):
            assert await is_refused(address, old)
            assert not await is_refused(address, new)
    certs.issue(tmp_path / "other", 2)
    own, fresh = (Credentials.load(tmp_path / "other", n) for n in ("coordinator", "worker-1"))
    async with running(tmp_path, own) as (_, address):
        assert not await is_refused(address, fresh)


async def test_a_coordinator_without_its_store_does_not_take_a_revoked_worker_over(
    made: Path, tmp_path: Path
) -> None:
    own = Credentials.load(made, "coordinator")
    async with running(tmp_path / "first", own, workers=2) as (_, address):
        fleet = [Worker(address, Credentials.load(made, f"worker-{i}")) for i in range(2)]
        for worker in fleet:
            await worker.join()
        await fleet[0].sees(lambda view: view.phase == "running")
        await fleet[0].report(1, 1)
    certs.revoke(made, ["worker-1"])
    async with running(tmp_path / "second", own, workers=2, listen=address):
        view = await fleet[0].sees(lambda view: view.editions)
        assert [(loss.worker, loss.cause) for loss in view.losses] == [(1, "revoked")]
        assert "revoked" in str(await fleet[1].is_told_to_go())
        for worker in fleet:
            await worker.die()


def test_each_stage_before_an_expiry_is_announced_once(monkeypatch: pytest.MonkeyPatch) -> None:
    end, notes = datetime(2031, 5, 4, 3, 2, tzinfo=UTC), validity.ExpiryNotes()
    said = {}
    for hours in range(1000, -10, -1):
        monkeypatch.setattr(validity, "utc_now", lambda hours=hours: end - timedelta(hours=hours))
        for message in notes.due({"worker-0": end, "worker-1": end + VALID_FOR}):
            said[hours] = message
    assert list(said) == [30 * 24, 7 * 24, 24, 1, 0]
    assert said[1].startswith("the certificate of worker-0 will expire on 2031-05-04 03:02 UTC")
    assert said[0].startswith("the certificate of worker-0 expired on")


@pytest.mark.extended
async def test_an_expiry_during_a_run_is_announced_and_named_as_the_cause(
    made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    about = {"workers": 2, "rounds": 2}
    job = make_job({"method": "diloco", "hyperparameters": {"inner_steps": 2}, **about}, print)
    own, mine = (Credentials.load(made, name) for name in ("coordinator", "worker-0"))
    told: list[str] = []
    async with running(tmp_path, own, configuration=job.configuration, **about) as (it, address):
        process = WorkerProcess(
            job,
            ProcessLink(address, credentials=mine),
            worker=0,
            events=lambda kind, fields: told.append(fields.get("message", "")),
        )
        waiting = asyncio.create_task(process.run())
        await until(lambda: it.membership.seats[0].attached)
        assert "expire" not in warnings_of(it) + "".join(told)
        end = mine.ends["worker-0"]
        for days, words in (-5, "worker-0 will expire on"), (1, "worker-0 expired on"):
            monkeypatch.setattr(validity, "utc_now", lambda days=days: end + timedelta(days=days))
            await until(lambda words=words: words in warnings_of(it) and words in "".join(told))
        assert "the authority (ca.pem)" in told[-1]
        late = Worker(address, Credentials.load(made, "worker-1"))
        with pytest.raises(JoinRefused, match="worker-1 expired on"):
            await late.join(configuration=job.configuration)
        await late.die()
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)


@pytest.mark.extended
async def test_connections_that_fail_with_an_expired_certificate_name_it(
    made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """TLS itself refuses here: the certificate ended half an hour ago, and was loaded before."""
    for path in made.glob("worker-1*"):
        path.unlink()
    monkeypatch.setattr(certs, "VALID_FOR", timedelta(minutes=-30))
    certs.issue(made, 2, extend=True)
    load, before = Credentials.load, datetime.now(UTC) - timedelta(minutes=45)
    monkeypatch.setattr(Credentials, "load", lambda folder, name: load(folder, name, now=before))
    async with running(tmp_path, load(made, "coordinator")) as (_, address):
        with pytest.raises(ConfigError, match="worker-1 expired on"):
            await is_refused(address, Credentials.load(made, "worker-1"))
    async with connected(Limits(keepalive=1.0), certs=made, grace_s=0.0) as (_, over):
        with pytest.raises(LinkFailed, match="worker-1 expired on"):
            await over.send(0, Tag("mix1", 0), torch.ones(3)).delivered()


async def test_a_peers_expiry_is_named_to_the_sound_worker_which_stays(
    made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for path in made.glob("worker-0*"):
        path.unlink()
    monkeypatch.setattr(certs, "VALID_FOR", timedelta(days=40))
    certs.issue(made, 2, extend=True)
    own, clock = Credentials.load(made, "coordinator"), ManualClock()
    async with running(tmp_path, own, clock, workers=2) as (it, address):
        fleet = [Worker(address, Credentials.load(made, f"worker-{i}")) for i in range(2)]
        for worker in fleet:
            await worker.join()
        await fleet[1].sees(lambda view: view.phase == "running")
        monkeypatch.setattr(validity, "utc_now", lambda: datetime.now(UTC) + timedelta(days=41))
        await until(lambda: "worker-0 expired" in warnings_of(it))
        assert "worker-0 expired" in it.status().note
        while not it.membership.losses:
            for index, worker in enumerate(fleet):
                with suppress(OutOfSync):
                    await worker.report(0, 0, unreached=(1 - index,), repeats=True)
            assert it.membership.losses or "worker-0 expired" in fleet[1].client.answer.expiry
            await clock.advance(1.5)
        (loss,) = it.membership.losses
        assert (loss.worker, loss.cause) == (0, "link")
        assert "worker-0 expired" in loss.reason and "firewall" not in loss.reason
        for worker in fleet:
            await worker.die()
