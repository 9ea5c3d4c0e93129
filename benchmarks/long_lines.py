"""The rate of a round on emulated links, beside that of plain TCP connections and of PCCL.

    python benchmarks/long_lines.py fast lossy --pccl /path/to/venv/bin/python
    python benchmarks/long_lines.py four slow relay --rounds 5
    python benchmarks/long_lines.py --line 100 80 0.001 --mtu 1500 --workers 3

Hosts are network namespaces, so it needs root. The links:

    fast         800 Mbit/s, a round trip of 150 ms; 200 MB
    lossy        200 Mbit/s, 100 ms, 0.2 % of the packets lost; 50 MB
    four         four hosts, 100 Mbit/s, packets of 1,500 bytes; 64 MB
    slow         2 Mbit/s; 1.2 MB
    relay        two hosts that accept no connection, 100 Mbit/s and 40 ms from the relay; 32 MB

A round's time is the slowest worker's `run.step()`, with TLS and the outer step. Its rate is what
each worker has to send in fp32, over that time. All systems on all links take turns, one at a time,
and each is idle for at least --pause seconds before its turn, as in training. The first round, in
which connections are opened, is shown apart. The systems:
"""

import argparse
import os
import statistics
import sys
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, replace

from contender_worker import Setup
from contenders import NAMES, Contender, Figures, Host, named

from gossamer.testing.namespaces import HUB_ADDRESS, Hosts, distant_hosts, missing, shaped_hosts

MODEL_S = 2.0  # that the model takes at the link's rate, unless its size is given
ETHERNET_BYTES, TCP_IP_BYTES = 14, 52  # the headers of a packet
YARDSTICK = "plain:8"
PEERS = (YARDSTICK, "pccl:16", "gossip")
OWN_INTERPRETERS = ("pccl", "before")


@dataclass(frozen=True)
class Link:
    """Hosts with equal links, and the size of the model that they train."""

    mbit: float
    round_trip_ms: float = 0.0
    loss: float = 0.0
    mtu: int = 9000
    workers: int = 2
    parameters: int | None = None
    is_relayed: bool = False

    def __str__(self) -> str:
        return (
            f"{self.workers} {'relayed ' * self.is_relayed}hosts, {self.mbit:g} Mbit/s, "
            f"{self.round_trip_ms:g} ms, loss {self.loss:g}, packets of {self.mtu} bytes, "
            f"a model of {self.setup.parameters * 4e-6:g} MB"
        )

    @property
    def setup(self) -> Setup:
        """Return the setup of the system "gossamer"."""
        parameters = self.parameters or round(MODEL_S * self.mbit * 1e6 / 32)
        return Setup("gossamer", parameters, self.workers, has_tls=True)

    @property
    def systems(self) -> tuple[str, ...]:
        """Return the systems that are compared unless others are named."""
        has_peers = self.workers == 2 and self.round_trip_ms and not self.is_relayed
        return (*(PEERS if has_peers else ()), "gossamer", "before")

    @property
    def payload_mbit(self) -> float:
        """Return the rate that headers leave each worker; a relay's link carries all of them."""
        shares = self.workers if self.is_relayed else 1
        return self.mbit / shares * (self.mtu - TCP_IP_BYTES) / (self.mtu + ETHERNET_BYTES)

    def hosts(self) -> AbstractContextManager[Hosts]:
        """Return the hosts, for a `with` statement."""
        if not self.round_trip_ms and not self.loss:
            return shaped_hosts(self.workers, mbit=self.mbit, mtu=self.mtu)
        round_trip_s = self.round_trip_ms / 1e3
        return distant_hosts(
            self.workers, mbit=self.mbit, round_trip_s=round_trip_s, loss=self.loss, mtu=self.mtu
        )


LINKS = {
    "fast": Link(800, 150),
    "lossy": Link(200, 100, loss=0.002),
    "four": Link(100, mtu=1500, workers=4, parameters=16_000_000),
    "slow": Link(2, parameters=300_000),
    "relay": Link(100, 40, parameters=8_000_000, is_relayed=True),
}


def start(stack: ExitStack, link: Link, arguments: argparse.Namespace) -> dict[str, Contender]:
    """Make a link's hosts, and start all systems on them."""
    pythons = {system: getattr(arguments, system) for system in OWN_INTERPRETERS}
    names = arguments.systems or [s for s in link.systems if pythons.get(s.partition(":")[0], True)]
    setups = {name: named(name, link.setup, pythons) for name in names}
    for name, (setup, _) in setups.items():
        if setup.system == "torchft" or (link.is_relayed and setup.system != "gossamer"):
            sys.exit(f"this benchmark cannot run {name} between {link}")
    hosts = stack.enter_context(link.hosts())
    own = [Host(hosts.address(index), hosts.inside(index)) for index in range(link.workers)]
    server = own[0]
    if link.is_relayed:  # nobody can dial workers that listen on loopback
        own, server = [Host(inside=host.inside) for host in own], Host(HUB_ADDRESS, hosts.hub)
    return {name: Contender(stack, *setup, own, server) for name, setup in setups.items()}


def show(link: Link, rounds: dict[str, list[Figures]]) -> None:
    """Print the median rate of each system on a link."""
    megabits = link.setup.sent_bytes * 8 / 1e6
    rates = {
        name: megabits / statistics.median(row["pause_s"] for row in rows[1:])
        for name, rows in rounds.items()
    }
    print(f"{link}:")
    for name, (first, *rows) in rounds.items():
        shares = f"{rates[name] / link.payload_mbit:6.1%} of what headers leave"
        if YARDSTICK in rates:
            shares += f", {rates[name] / rates[YARDSTICK]:4.0%} of {YARDSTICK}"
        seconds = ", ".join(f"{row['pause_s']:.2f}" for row in rows)
        cpu_s, idle_s = (statistics.median(row[key] for row in rows) for key in ("cpu_s", "idle_s"))
        print(
            f"  {name:10}{rates[name]:7.4g} Mbit/s, {shares}; {seconds} s "
            f"(first {first['pause_s']:.2f}), CPU {cpu_s:.2f} s, after {idle_s:.0f} s idle"
        )


def measure(links: list[Link], arguments: argparse.Namespace) -> None:
    """Let the systems on all links take turns, and print their figures."""
    with ExitStack() as stack:
        started = {link: start(stack, link, arguments) for link in dict.fromkeys(links)}
        rounds: dict[Contender, list[Figures]] = {
            contender: [] for systems in started.values() for contender in systems.values()
        }
        for contender in rounds:
            contender.wait_until_ready()
        for index in range(1 + arguments.rounds):
            for contender, rows in rounds.items():
                rows.append(contender.round(arguments.pause if index else 0.0))
            seconds = ", ".join(f"{rows[-1]['pause_s']:.2f}" for rows in rounds.values())
            print(f"round {index}: {seconds} s; load {os.getloadavg()[0]:.1f}", file=sys.stderr)
    for link, systems in started.items():
        show(link, {name: rounds[contender] for name, contender in systems.items()})


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__ + NAMES, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("links", nargs="*", metavar="LINK", help="default: fast lossy")
    parser.add_argument(
        "--line",
        nargs=3,
        type=float,
        action="append",
        default=[],
        metavar=("MBIT", "MS", "LOSS"),
        help=f"another link, with a model that takes {MODEL_S:g} s at its rate",
    )
    parser.add_argument("--mtu", type=int, help="bytes of the largest packet; default: 9000")
    parser.add_argument("--workers", type=int)
    parser.add_argument("--parameters", type=int)
    parser.add_argument("--rounds", type=int, default=3, help="that count")
    parser.add_argument("--pause", type=float, default=35.0, help="seconds between rounds")
    parser.add_argument(
        "--systems", nargs="+", help=f"default: gossamer, and for a distant pair {' '.join(PEERS)}"
    )
    for system in OWN_INTERPRETERS:
        parser.add_argument(f"--{system}", metavar="PYTHON", help="that system's interpreter")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.links if name not in LINKS]:
        parser.error(f"no link {unknown[0]!r}; there are {', '.join(LINKS)}")
    if arguments.rounds < 1:
        parser.error("--rounds is at least 1")
    if (reason := missing()) is not None:
        sys.exit(f"skipped: {reason}")
    links = [*(LINKS[name] for name in arguments.links), *(Link(*line) for line in arguments.line)]
    given = {name: getattr(arguments, name) for name in ("mtu", "workers", "parameters")}
    changes = {name: value for name, value in given.items() if value is not None}
    chosen = links or [LINKS["fast"], LINKS["lossy"]]
    measure([replace(link, **changes) for link in chosen], arguments)


if __name__ == "__main__":
    main()
