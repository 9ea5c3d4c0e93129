"""The data port as users give it: fixed, the same as the listening port, taken, or invalid."""

import asyncio
import contextlib
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import gossamer as gm
from gossamer.cluster.net.certs import Credentials, issue
from gossamer.errors import ConfigError
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.ports import reserve_port

PUBLIC = "127.0.0.2"  # the router's host, at which the workers themselves do not listen
VALUES = 1 << 21
METHOD = gm.LocalSGD(inner_steps=1)


@pytest.fixture
def taken() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        yield holder.getsockname()[1]


async def forward(
    port: int, passed: Counter[int], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Join a connection to a local port, as a router does, and count its bytes."""

    async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(sink):
            while data := await source.read(1 << 16):
                passed[port] += len(data)
                sink.write(data)
                await sink.drain()

    with contextlib.suppress(OSError), contextlib.closing(writer):
        inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, inner_writer), copy(inner_reader, writer))


def averaged(address: str | None, worker: int = 0, **options: Any) -> list[float]:
    """Return the distinct parameters after a round whose step adds 1 + `worker` to zeros."""
    model = nn.ParameterList([torch.zeros(VALUES)])
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    with gm.join(
        address, method=METHOD, model=model, optimizer=optimizer, worker=worker, **options
    ) as run:
        model[0].grad = torch.full((VALUES,), -1.0 - worker)
        optimizer.step()
        run.step()
    values: list[float] = model[0].detach().unique().tolist()
    return values


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
@pytest.mark.parametrize(("num_ports", "has_tls"), [(1, True), (1, False), (2, True)])
async def test_payloads_pass_the_ports_that_a_router_forwards(
    num_ports: int, has_tls: bool, tmp_path: Path
) -> None:
    certs = tmp_path / "certs" if has_tls else None
    if certs is not None:
        issue(certs, 2)
    own = None if certs is None else Credentials.load(certs, "coordinator")
    passed = Counter[int]()
    events: list[tuple[str, dict[str, Any]]] = []
    ports = [reserve_port() for _ in range(6)]
    sites: list[dict[str, Any]] = []
    with contextlib.ExitStack() as stack:
        for inner, outer, second in ports[:3], ports[3:]:
            rules = [(outer, inner), (second, second)][:num_ports]
            for public, local in rules:
                router = await asyncio.start_server(partial(forward, local, passed), PUBLIC, public)
                stack.callback(router.close)
            addresses = {"listen": f"127.0.0.1:{inner}", "advertise": f"{PUBLIC}:{outer}"}
            sites.append({**addresses, "data_port": rules[-1][1], "certificates": certs})
        address = stack.enter_context(
            coordinator(tmp_path, METHOD, workers=2, rounds=1, linger_s=0.1, credentials=own)
        )
        work = partial(asyncio.to_thread, averaged, address, events=lambda *e: events.append(e))
        results = await asyncio.gather(*(work(index, **site) for index, site in enumerate(sites)))
    assert results == [[1.5], [1.5]]
    assert all(passed[site["data_port"]] >= 4 * VALUES for site in sites), passed
    assert not [fields for kind, fields in events if kind == "warning" and "port" in str(fields)]


@pytest.mark.parametrize("port", [-1, 65536, "7702", 7702.0, True])
def test_what_is_no_port_is_refused_before_any_connection(port: object, taken: int) -> None:
    with pytest.raises(ConfigError, match=rf"data port.*65535.*{port!r}"):
        averaged(f"127.0.0.1:{taken}", data_port=port)


def test_the_outer_number_of_the_only_port_is_refused(taken: int) -> None:
    addresses: dict[str, Any] = {"listen": "127.0.0.1:7701", "advertise": f"{PUBLIC}:40123"}
    with pytest.raises(ConfigError, match=r"40123.*7701.*one port"):
        averaged(f"127.0.0.1:{taken}", data_port=40123, **addresses)


def test_the_environment_gives_the_port_unless_the_argument_does(
    taken: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with coordinator(tmp_path, METHOD, workers=1, rounds=1, linger_s=0.1) as address:
        monkeypatch.setenv("GOSSAMER_COORDINATOR", address)
        monkeypatch.setenv("GOSSAMER_DATA_PORT", "x")
        with pytest.raises(ConfigError, match=r"GOSSAMER_DATA_PORT.*'x'"):
            averaged(None)
        monkeypatch.setenv("GOSSAMER_DATA_PORT", str(taken))
        with pytest.raises(ConfigError, match=rf"{taken}.*in use"):
            averaged(None)
        assert averaged(None, data_port=0) == [1.0]


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(
    "command",
    [
        "probe --workers 2",
        "worker cluster --index 0 --join {}",
        "syncer --method decoupled_diloco --workers 4 --rounds 1 --join {}",
    ],
)
def test_a_command_whose_port_is_taken_says_so(command: str, taken: int, tmp_path: Path) -> None:
    method = gm.DecoupledDiLoCo() if "syncer" in command else gm.DiLoCo()
    with coordinator(tmp_path, method, workers=4, rounds=1, syncers=method.num_syncers) as address:
        words = [*command.format(address).split(), "--data-port", str(taken)]
        done = subprocess.run(
            [sys.executable, "-m", "gossamer", *words],
            cwd=tmp_path, capture_output=True, text=True, check=False, timeout=PATIENCE_S,
        )  # fmt: skip
    line = done.stderr.splitlines()[-1]
    assert done.returncode == 2 and "Traceback" not in done.stderr
    assert "data port" in line and str(taken) in line and "in use" in line
