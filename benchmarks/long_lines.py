"""A DiLoCo round between distant hosts, against what plain TCP connections carry in the same run.

    python benchmarks/long_lines.py                  # 800 Mbit/s at 150 ms; 200 Mbit/s with loss
    python benchmarks/long_lines.py --line 100 80 0.001 --mtu 1500 --workers 3
    python benchmarks/long_lines.py --line 100 0 0 --mtu 1500 --workers 4 --parameters 16000000

Hosts are network namespaces, so it needs root. A line is its Mbit/s, its round trip in ms and the
share of packets that it loses; one without a round trip is that of `shaped_links.py`. A round is
the whole of `run.step()` in a user's loop, the outer step included. Its rate is what each worker
has to send, over that time. The first round, in which the connections are found, is shown apart.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch

import gossamer as gm
from gossamer.cluster.net.certs import issue
from gossamer.testing.namespaces import Hosts, distant_hosts, missing, shaped_hosts

LINES = [(800.0, 150.0, 0.0), (200.0, 100.0, 0.002)]
LINE_S = 2.0  # that the model takes at the line's rate, unless its size is given
PLAIN_PORT, COORDINATOR_PORT, WORKER_PORT = 7100, 7000, 7001
PLAIN_EXCHANGES = 4
ETHERNET_BYTES, TCP_IP_BYTES = 14, 52  # the headers of a packet


def plain_end(host: int, address: str, connections: int, num_bytes: int) -> list[float]:
    """Exchange `num_bytes` each way, evenly over plain connections; return each time's seconds."""
    where = (address, PLAIN_PORT + connections)
    if host == 0:
        with socket.create_server(where) as server:
            ends = [server.accept()[0] for _ in range(connections)]
    else:
        ends = [dialled(where) for _ in range(connections)]
    share = bytes(num_bytes // connections)

    def receive(end: socket.socket) -> None:
        buffer = bytearray(1 << 20)
        missing_bytes = len(share)
        while missing_bytes:
            count = end.recv_into(buffer, min(missing_bytes, len(buffer)))
            if count == 0:
                raise ConnectionError("the other end has left")
            missing_bytes -= count

    seconds = []
    with ThreadPoolExecutor(2 * connections) as threads:
        for _ in range(PLAIN_EXCHANGES):
            started = time.perf_counter()
            sending = [threads.submit(end.sendall, share) for end in ends]
            for work in [*sending, *(threads.submit(receive, end) for end in ends)]:
                work.result()
            seconds.append(time.perf_counter() - started)
    return seconds


def dialled(where: tuple[str, int]) -> socket.socket:
    while True:
        try:
            return socket.create_connection(where)
        except ConnectionRefusedError:
            time.sleep(0.1)


def worker_end(
    host: int, *, address: str, coordinator: str, certs: str, parameters: int, pause_s: float
) -> list[float]:
    """Take part in a run whose inner steps are one update; return each round's seconds."""
    torch.set_num_threads(1)
    model = torch.nn.ParameterList([torch.zeros(parameters)])
    model[0].grad = torch.randn(parameters)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    seconds = []
    with gm.join(
        coordinator,
        method=gm.DiLoCo(inner_steps=1),
        model=model,
        optimizer=optimizer,
        worker=host,
        certificates=certs,
        listen=f"{address}:{WORKER_PORT}",
    ) as run:
        while not run.over:
            time.sleep(pause_s)
            optimizer.step()
            started = time.perf_counter()
            run.step()
            seconds.append(time.perf_counter() - started)
    return seconds


@contextmanager
def running(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def timed(hosts: Hosts, role: str, options: list[dict[str, Any]]) -> list[float]:
    """Run `role` on a host for each of `options`; return the hosts' mean seconds, time by time."""
    with ExitStack() as stack:
        ends = []
        for host, own in enumerate(options):
            call = json.dumps([role, {"host": host, **own}])
            command = [*hosts.inside(host), sys.executable, __file__, "--end", call]
            ends.append(stack.enter_context(running(command)))
        times = [json.loads(end.communicate()[0].splitlines()[-1]) for end in ends]
    return [statistics.mean(each) for each in zip(*times, strict=True)]


def rounds(hosts: Hosts, arguments: argparse.Namespace, parameters: int) -> list[float]:
    """Return the seconds of a run's rounds but the last, which also ends the run."""
    coordinator = f"{hosts.address(0)}:{COORDINATOR_PORT}"
    with tempfile.TemporaryDirectory() as folder:
        certs = str(Path(folder) / "certs")
        issue(Path(certs), arguments.workers)
        command = [*hosts.inside(0), sys.executable, "-m", "gossamer", "coordinator"]
        command += ["--method", "diloco:inner_steps=1", "--workers", str(arguments.workers)]
        command += ["--rounds", str(arguments.rounds + 2), "--listen", coordinator]
        command += ["--certs", certs, "--store", str(Path(folder) / "run.sqlite")]
        run = {"coordinator": coordinator, "certs": certs, "parameters": parameters}
        options = [
            {**run, "address": hosts.address(host), "pause_s": arguments.pause}
            for host in range(arguments.workers)
        ]
        with running(command):
            return timed(hosts, "worker", options)[:-1]


def measure(arguments: argparse.Namespace, mbit: float, round_trip_ms: float, loss: float) -> None:
    """Measure one line, and print its figures."""
    workers, mtu = arguments.workers, arguments.mtu
    parameters = arguments.parameters or round(LINE_S * mbit * 1e6 / 32)
    sent_bytes = 4 * parameters * 2 * (workers - 1) // workers
    megabits = sent_bytes * 8 / 1e6
    if round_trip_ms or loss:
        round_trip_s = round_trip_ms / 1e3
        line = distant_hosts(workers, mbit=mbit, round_trip_s=round_trip_s, loss=loss, mtu=mtu)
    else:
        line = shaped_hosts(workers, mbit=mbit, mtu=mtu)
    print(f"{mbit:g} Mbit/s, {round_trip_ms:g} ms, loss {loss:g}, packets of {mtu} bytes:")
    plain = {}
    with line as hosts:
        for count in arguments.plain:
            options = {"address": hosts.address(0), "connections": count, "num_bytes": sent_bytes}
            plain[count] = megabits / statistics.median(timed(hosts, "plain", [options] * 2)[1:])
            print(f"  {count} plain: {plain[count]:.0f} Mbit/s", flush=True)
        first_s, *seconds = rounds(hosts, arguments, parameters)
    rate = megabits / statistics.median(seconds)
    left = mbit * (mtu - TCP_IP_BYTES) / (mtu + ETHERNET_BYTES)
    shares = [f"{rate / each:.1%} of {count} plain" for count, each in plain.items()][-1:]
    shares.append(f"{rate / left:.1%} of what headers leave")
    print(f"  a round of {workers} workers: {rate:.0f} Mbit/s, {', '.join(shares)}")
    later = ", ".join(f"{each:.2f}" for each in seconds)
    print(f"  rounds took {later} s, the first {first_s:.2f} s; load {os.getloadavg()[0]:.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--end", help=argparse.SUPPRESS)
    parser.add_argument(
        "--line", nargs=3, type=float, action="append", metavar=("MBIT", "MS", "LOSS")
    )
    parser.add_argument("--mtu", type=int, default=9000, help="bytes of the largest packet")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--parameters", type=int, help=f"default: {LINE_S:g} s of the line")
    parser.add_argument("--rounds", type=int, default=5, help="that count")
    parser.add_argument("--pause", type=float, default=0.0, help="seconds between rounds")
    parser.add_argument("--plain", type=int, nargs="*", default=[1, 8], help="connections")
    arguments = parser.parse_args()
    if arguments.end:
        role, options = json.loads(arguments.end)
        print(json.dumps(plain_end(**options) if role == "plain" else worker_end(**options)))
    elif (reason := missing()) is not None:
        sys.exit(f"skipped: {reason}")
    else:
        for line in arguments.line or LINES:
            measure(arguments, *line)


if __name__ == "__main__":
    main()
