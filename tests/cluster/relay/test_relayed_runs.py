"""Runs with sites that accept no connection: the coordinator's part, other relays, and proxies."""

import asyncio
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from gossamer.cli import run
from gossamer.cluster.coordinator.client import Client, JoinRefused
from gossamer.cluster.net import certs as authority
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.net.proxy import checked_proxy
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.cluster.relay.listener import PortListener
from gossamer.cluster.relay.pipes import Tasks
from gossamer.cluster.relay.protocol import MemberPort, TunnelSettings
from gossamer.cluster.relay_process import serve_relay
from gossamer.errors import ConfigError
from harnesses.coordinators import RECIPE, Worker, running
from harnesses.polling import until
from harnesses.programs import make_job, warm_up
from harnesses.relays import Proxy, closed_address, http_proxy


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("certs")
    assert run(["certs", "--out", str(folder), "--workers", "2", "--relay"]) == 0
    return folder


@pytest.mark.standard
async def test_closed_sites_move_to_a_relay_that_comes_and_back_and_lose_no_round(
    certs: Path, tmp_path: Path
) -> None:
    about = {"workers": 2, "rounds": 100_000}
    options = {"method": "diloco", "hyperparameters": {"inner_steps": 2}, "deadline_s": 60.0}
    job = make_job({**options, **about}, lambda point, round_index: None)
    warm_up()
    events: list[tuple[str, dict[str, Any]]] = []
    own = Credentials.load(certs, "coordinator")
    coordinator = running(tmp_path, own, configuration=job.configuration, deadline=60.0, **about)
    async with coordinator as (it, address), http_proxy(Proxy({address}, "s3cret")) as proxy:
        with ExitStack() as stack:
            links = [
                ProcessLink(
                    address,
                    advertise=stack.enter_context(closed_address()),
                    credentials=Credentials.load(certs, f"worker-{index}"),
                    proxy=url,
                )
                for index, url in enumerate([None, proxy.url.replace("//", "//ann:s3cret@")])
            ]
            workers = [
                WorkerProcess(job, link, worker=index, events=lambda *event: events.append(event))
                for index, link in enumerate(links)
            ]
            tasks = [asyncio.create_task(worker.run()) for worker in workers]

            async def more_rounds() -> None:
                goal = workers[0].progress.rounds_completed + 3
                await until(lambda: workers[0].progress.rounds_completed >= goal)

            await more_rounds()
            await until(lambda: [pair.path for pair in it.status().pairs] == ["relayed"] * 2)
            at: list[str] = []

            def allow(address: str) -> None:
                at.append(address)
                proxy.allowed.add(address)

            credentials = Credentials.load(certs, "relay")
            relay = asyncio.create_task(
                serve_relay(
                    address,
                    listen="127.0.0.1:0",
                    advertise=None,
                    credentials=credentials,
                    on_start=allow,
                )
            )
            await until(lambda: at and str(events).count(f"through the relay at {at[0]}") == 2)
            await more_rounds()
            relay.cancel()
            await asyncio.wait([relay])
            await more_rounds()
            assert not it.membership.losses and "s3cret" not in str(events)
            assert {kind for kind, _ in events}.isdisjoint({"lost", "evicted", "repeated"})
            for worker, task in zip(workers, tasks, strict=True):
                worker.stop()
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.extended
async def test_a_closed_site_lives_while_it_is_at_the_relay(certs: Path, tmp_path: Path) -> None:
    configuration = {**RECIPE, "keepalive_s": 0.5}
    own, credentials = (Credentials.load(certs, name) for name in ("coordinator", "worker-0"))
    coordinator = running(tmp_path, own, configuration=configuration, deadline=600.0)
    async with coordinator as (it, address):
        with closed_address() as closed:
            site = Worker(address, credentials)
            reply = await site.join(address=closed, configuration=configuration)
            assert "takes part by connections that it opens itself" in reply.warnings[0]
            listener = PortListener(TunnelSettings(address, credentials), Tasks(), lambda: None)
            port = MemberPort(owner="worker-0", address=closed)
            listener.offer(port, closed)
            record = it.membership.seats[0]
            assert it.relaying is not None
            relay = it.relaying.relay
            await until(lambda: record.attached and relay.is_listening(port))
            await site.stop_watching()  # as when a proxy ends that connection
            await until(lambda: record.suspicion is not None and record.suspicion.since_s is None)
            assert record.alive
            await listener.close()
            await until(lambda: not record.alive)
            assert record.cause == "crash" and "its link or its proxy is down" in record.reason
            await site.die()


async def test_only_a_relays_certificate_announces_a_relay_and_it_cannot_join(
    certs: Path, tmp_path: Path
) -> None:
    async with running(tmp_path, Credentials.load(certs, "coordinator")) as (_, address):
        worker, relay = (Worker(address, Credentials.load(certs, n)) for n in ("worker-0", "relay"))
        with pytest.raises(JoinRefused, match="gossamer certs --relay"):
            await worker.client.announce("127.0.0.2:1")
        with pytest.raises(JoinRefused, match="not that of a worker"):
            await relay.join()
        with pytest.raises(JoinRefused, match="only the coordinator's certificate"):
            await relay.client.drain(None)
        await worker.join()
        assert (await relay.client.announce("127.0.0.2:1")).members == ("worker-0",)
        await worker.die()
        await relay.die()


@pytest.mark.parametrize(
    ("password", "is_allowed", "why"),
    [("other", True, r"407.*GOSSAMER_PROXY_PASSWORD"), ("s3cret", False, r"403.*only port 443")],
)
async def test_a_proxy_that_refuses_is_named_at_once(
    certs: Path, tmp_path: Path, password: str, is_allowed: bool, why: str
) -> None:
    async with (
        running(tmp_path, Credentials.load(certs, "coordinator")) as (_, address),
        http_proxy(Proxy({address} if is_allowed else set(), "s3cret")) as proxy,
    ):
        url = proxy.url.replace("//", f"//ann:{password}@")
        client = Client(address, credentials=Credentials.load(certs, "worker-0"), proxy=url)
        with pytest.raises(ConfigError, match=why) as refused:
            await client.status()
        assert password not in str(refused.value)
        await client.close()


@pytest.mark.parametrize(("cut_s", "lines"), [(600.0, 0), (0.0, 2)])
async def test_behind_a_proxy_only_an_outage_that_lasts_is_logged(
    certs: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    cut_s: float,
    lines: int,
) -> None:
    monkeypatch.setattr("gossamer.cluster.coordinator.client._CUT_S", cut_s)
    with closed_address() as closed:
        client = Client(closed, credentials=Credentials.load(certs, "worker-0"), proxy=closed)
        client._note_connected()
        for _ in range(3):
            client._note_unreachable("cut")
        client._note_connected()
        await client.close()
    assert len([r for r in caplog.records if r.name == "gossamer.notices"]) == lines


@pytest.mark.parametrize(
    ("given", "taken"),
    [
        ("proxy.example:3128", "http://proxy.example:3128"),
        ("HTTP://ann:a%2Fb@[::1]:8080/", "http://ann:a%2Fb@[::1]:8080"),
    ],
)
def test_the_usual_spellings_of_a_proxy_are_taken(given: str, taken: str) -> None:
    assert checked_proxy(given) == taken


def test_a_proxys_password_need_not_be_on_a_command_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSAMER_PROXY_PASSWORD", "a/b")
    whole = "http://me:a%2Fb@127.0.0.1:1"
    assert checked_proxy("me@127.0.0.1:1") == checked_proxy(whole) == whole
    assert checked_proxy("127.0.0.1:1") == "http://127.0.0.1:1"


@pytest.mark.parametrize(
    ("given", "why"),
    [
        ("socks5://ann:s3cret@proxy.example:1080", "only http://HOST:PORT"),
        ("http://ann:s3cret@proxy.example", "with its port"),
        ("http://ann:s3cret/@proxy.example:1", "percent-encoded"),
        ("", "with its port"),
    ],
)
def test_a_wrong_proxy_is_refused_without_its_password(given: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why) as refused:
        checked_proxy(given)
    assert "s3cret" not in str(refused.value)


@pytest.mark.parametrize("hosts", ["localhost, 127.0.0.2", "127.0.0.0/8"])
def test_a_proxy_that_the_environment_switches_off_is_refused(
    certs: Path, monkeypatch: pytest.MonkeyPatch, hosts: str
) -> None:
    monkeypatch.setenv("no_proxy", hosts)
    with pytest.raises(ConfigError, match=r"\$no_proxy names its host"):
        Client("127.0.0.2:1", credentials=Credentials.load(certs, "worker-0"), proxy="127.0.0.2:2")


def test_the_command_says_what_a_relay_lacks(
    certs: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    authority.issue(tmp_path, 1)
    command = ["relay", "--join", "127.0.0.2:1", "--listen", "0.0.0.0:0", "--certs"]
    for folder, advice in (tmp_path, "--extend --relay"), (certs, "give --advertise"):
        assert run([*command, str(folder)]) == 2
        assert advice in " ".join(capsys.readouterr().err.split())
