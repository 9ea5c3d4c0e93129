"""Hosts on one machine, joined by shaped links: Linux network namespaces, as root.

    with shaped_hosts(4, mbit=100) as hosts:
        subprocess.run([*hosts.inside(0), "python", "worker.py"])   # at 10.77.0.1
        hosts.cut(2)                                                # worker 2's cable is out
        hosts.restore(2)

Each host has its own link to a hub, shaped both ways; the hub is a host too (`hosts.hub`).
`distant_hosts` gives the same hosts with a long round trip between any two, and lost packets.
"""

import ctypes
import itertools
import json
import os
import shutil
import struct
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from gossamer.testing import delay_line

NETWORK = "10.77.0"
HUB_ADDRESS = f"{NETWORK}.254"

_numbers = itertools.count()  # of networks of this process, which may have several at a time
NOBODY = "02:00:00:00:00:00"  # an Ethernet address that no host has
_CLONE_NEWNET = 0x40000000
_TUNSETIFF, _TAP_WITHOUT_PREFIX = 0x400454CA, 0x1002  # from <linux/if_tun.h>
_QUEUE_BYTES_LEAST = 1 << 16


def missing() -> str | None:
    """Return why there can be no namespaces here, or None where there can."""
    if os.name != "posix" or not shutil.which("ip") or not shutil.which("tc"):
        return "needs Linux with `ip` and `tc` (iproute2)"
    if os.geteuid() != 0:
        return "needs root"
    name = f"gsm{os.getpid()}probe"
    made = subprocess.run(["ip", "netns", "add", name], capture_output=True, check=False)
    if made.returncode != 0:
        return f"network namespaces are not allowed here: {made.stderr.decode().strip()}"
    _ip("netns", "del", name)
    return None


@dataclass(frozen=True)
class Hosts:
    """Hosts and a hub, on links."""

    prefix: str

    @property
    def hub(self) -> list[str]:
        """The command prefix to run something on the hub."""
        return ["ip", "netns", "exec", self.hub_name]

    @property
    def hub_name(self) -> str:
        """Return the name of the hub's namespace."""
        return f"{self.prefix}hub"

    def inside(self, host: int) -> list[str]:
        """The command prefix to run something on a host."""
        return ["ip", "netns", "exec", self.name(host)]

    def address(self, host: int) -> str:
        """A host's IP address."""
        return f"{NETWORK}.{host + 1}"

    def name(self, host: int) -> str:
        """Return the name of a host's namespace."""
        return f"{self.prefix}w{host}"

    def cut(self, host: int) -> None:
        """Cut a host's link to the hub."""
        _ip("-n", self.name(host), "link", "set", "eth0", "down")

    def restore(self, host: int) -> None:
        """Restore a host's link to the hub."""
        _ip("-n", self.name(host), "link", "set", "eth0", "up")

    def set_rate(self, host: int, mbit: float, *, mtu: int = 9000) -> None:
        """Change the rate of a link of `shaped_hosts`, each way."""
        for inside, device in self._link_ends(host):
            _tc(inside, "class", "change", "dev", device, "classid", "1:10", *_shape(mbit, mtu))

    def exempt(self, host: int, port: int) -> None:
        """Let a TCP port's traffic pass a link of `shaped_hosts` at full speed."""
        for inside, device in self._link_ends(host):
            for side in "sport", "dport":
                rule = f"parent 1: protocol ip u32 match ip {side} {port} 0xffff flowid 1:0"
                _tc(inside, "filter", "add", "dev", device, *rule.split())

    def _link_ends(self, host: int) -> list[tuple[str, str]]:
        return [(self.name(host), "eth0"), (self.hub_name, f"p{host}")]

    def sent_bytes(self, host: int) -> int:
        """Return all bytes that have left a host through its cable, frames included."""
        path = "/sys/class/net/eth0/statistics/tx_bytes"
        return int(subprocess.check_output([*self.inside(host), "cat", path]))

    def part(self, first: int, second: int, *, both_ways: bool = True) -> None:
        """Drop all packets from the first host to the second, and back; other traffic passes."""
        for here, there in ((first, second), (second, first))[: 1 + both_ways]:
            _neighbour(self, here, "replace", there, "lladdr", NOBODY, "nud", "permanent")

    def reunite(self, first: int, second: int, *, both_ways: bool = True) -> None:
        """Let the packets between two hosts through again, after `part`."""
        for here, there in ((first, second), (second, first))[: 1 + both_ways]:
            _neighbour(self, here, "del", there)


@contextmanager
def shaped_hosts(num_hosts: int, *, mbit: float, mtu: int = 9000) -> Iterator[Hosts]:
    """Yield `num_hosts` hosts on links of `mbit` Mbit/s each way, removed at the end.

    Args:
        mtu: bytes of the largest packet. With 9000 headers take 0.7 % of the link, with Ethernet's
            usual 1500 4.5 %; and a slow start after a rest ends sooner.
    """
    hosts = Hosts(f"g{os.getpid()}n{next(_numbers)}")
    hub = hosts.hub_name
    try:
        _ip("netns", "add", hub)
        _ip("-n", hub, "link", "set", "lo", "up")
        _ip("-n", hub, "link", "add", "br0", "type", "bridge")
        _ip("-n", hub, "link", "set", "br0", "up")
        _ip("-n", hub, "addr", "add", f"{HUB_ADDRESS}/24", "dev", "br0")
        for host in range(num_hosts):
            _plug_in(hosts, hub, host, mbit, mtu)
        yield hosts
    finally:
        for name in [*(hosts.name(host) for host in range(num_hosts)), hub]:
            subprocess.run(["ip", "netns", "del", name], capture_output=True, check=False)


@contextmanager
def distant_hosts(
    num_hosts: int,
    *,
    mbit: float | Sequence[float],
    round_trip_s: float,
    loss: float = 0.0,
    mtu: int = 9000,
    congestion: str = "cubic",
) -> Iterator[Hosts]:
    """Yield hosts as `shaped_hosts` does, of which any two, and the hub, are far apart.

    A link's queue holds the bytes of one round trip. All packets pass through one Python process
    (`delay_line`), which takes about half a core for 20,000 of them in a second.

    Args:
        mbit: the rate of all links, or that of each host's and then the hub's.
        loss: the probability that a packet is lost.
        congestion: TCP's congestion control on all hosts.
    """
    hosts = Hosts(f"g{os.getpid()}n{next(_numbers)}")
    mbits = mbit if isinstance(mbit, Sequence) else [mbit] * (num_hosts + 1)
    addresses = {hosts.name(host): hosts.address(host) for host in range(num_hosts)}
    with ExitStack() as stack:
        devices = []
        links = []
        for index, (name, address) in enumerate({**addresses, hosts.hub_name: HUB_ADDRESS}.items()):
            _ip("netns", "add", name)
            stack.callback(_ip, "netns", "del", name)
            tap = f"{hosts.prefix}t{index}"
            devices.append(_open_tap(tap))
            stack.callback(os.close, devices[-1])
            _ip("link", "set", tap, "netns", name, "name", "eth0")
            _ip("-n", name, "link", "set", "lo", "up")
            _ip("-n", name, "addr", "add", f"{address}/24", "dev", "eth0")
            _ip("-n", name, "link", "set", "eth0", "mtu", str(mtu), "txqueuelen", "10000", "up")
            # By route, as a namespace's default must be among those that the machine allows to all.
            route = [f"{NETWORK}.0/24", "dev", "eth0", "congctl", congestion]
            _ip("-n", name, "route", "replace", *route)
            rate = mbits[index] * 1e6 / 8
            queue_bytes = max(round(rate * round_trip_s), _QUEUE_BYTES_LEAST)
            burst = str(max(round(rate * 0.0025), 2 * mtu))
            shape = ["rate", f"{mbits[index]}mbit", "burst", burst, "limit", str(queue_bytes)]
            _tc(name, "qdisc", "add", "dev", "eth0", "root", "tbf", *shape)
            links.append({"rate": rate, "queue_s": queue_bytes / rate, "delay_s": round_trip_s / 2})
        command = [sys.executable, "-I", delay_line.__file__, json.dumps([devices, links, loss])]
        switch = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=devices)
        stack.enter_context(switch)
        stack.callback(switch.kill)  # a forked process may hold its input open
        yield hosts


def _open_tap(name: str) -> int:
    """Make a TAP device that lasts until the returned descriptor is closed."""
    import fcntl  # which Windows lacks

    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    try:
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITHOUT_PREFIX))
    except OSError:
        os.close(device)
        raise
    return device


def _plug_in(hosts: Hosts, hub: str, host: int, mbit: float, mtu: int) -> None:
    name = hosts.name(host)
    port = f"p{host}"
    _ip("netns", "add", name)
    _ip("-n", name, "link", "set", "lo", "up")
    # Where several flows share a link, plain sockets with BBR use 74 % of such a link and with Reno
    # 99 %: what is measured here shall be our transport, and not the kernel's congestion control.
    subprocess.run(
        [*hosts.inside(host), "sysctl", "-qw", "net.ipv4.tcp_congestion_control=reno"], check=True
    )
    _ip(
        "link", "add", f"e{host}", "netns", name, "type", "veth", "peer", "name", port, "netns", hub
    )
    _ip("-n", hub, "link", "set", port, "master", "br0", "up")
    _ip("-n", name, "link", "set", f"e{host}", "name", "eth0")
    _ip("-n", name, "addr", "add", f"{hosts.address(host)}/24", "dev", "eth0")
    _ip("-n", name, "link", "set", "eth0", "mtu", str(mtu))
    _ip("-n", hub, "link", "set", port, "mtu", str(mtu))
    _ip("-n", name, "link", "set", "eth0", "up")
    queue_bytes = min(500 * 1024, max(10 * mtu, round(mbit * 1e6 / 8)))  # at most a second's
    for inside, device in ((name, "eth0"), (hub, port)):
        on = ["dev", device]
        _tc(inside, "qdisc", "add", *on, "root", "handle", "1:", "htb", "default", "10")
        _tc(inside, "class", "add", *on, "parent", "1:", "classid", "1:10", *_shape(mbit, mtu))
        queue = ["handle", "10:", "bfifo", "limit", str(queue_bytes)]
        _tc(inside, "qdisc", "add", *on, "parent", "1:10", *queue)


def _shape(mbit: float, mtu: int) -> list[str]:
    rates = f"rate {mbit}mbit ceil {mbit}mbit"
    # On a very slow link a large burst would let whole messages pass unshaped.
    burst = min(32 * 1024, max(2 * mtu, round(0.1 * mbit * 1e6 / 8)))
    return f"htb {rates} burst {burst} cburst {burst} quantum {max(3000, mtu)}".split()


def _neighbour(hosts: Hosts, here: int, verb: str, there: int, *more: str) -> None:
    """Change the entry of host `there` in the neighbour table of host `here`."""
    _ip("-n", hosts.name(here), "neigh", verb, hosts.address(there), *more, "dev", "eth0")


def _ip(*words: str) -> None:
    subprocess.run(["ip", *words], capture_output=True, check=True)


def _tc(namespace: str, *words: str) -> None:
    subprocess.run(
        ["ip", "netns", "exec", namespace, "tc", *words], capture_output=True, check=True
    )


def enter_namespace(name: str) -> None:
    """Open the sockets of this thread, and of those that it starts, in a network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    handle = os.open(f"/run/netns/{name}", os.O_RDONLY)
    try:
        if libc.setns(handle, _CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {name}")
    finally:
        os.close(handle)
