"""`--tunnel`: the hosts reach the coordinator and each other through their sshds.

The launcher finds a route to the first host, makes a key for the run, and tells the other sites of
each other. The hosts keep the tunnels open themselves (`host.tunnel`, `host.site_tunnels`), and
limit and remove the key (`host.authorized_keys`).
"""

import secrets
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, cast

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from gossamer.cluster.net.addresses import join_address
from gossamer.core.files.atomic import write_atomically
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.sites.site_file import holders_at, read_site_file
from gossamer.launch.ssh import address, keys
from gossamer.launch.ssh.connection.login import LOCALHOST, ssh_settings
from gossamer.launch.ssh.connection.node import Node, failures_of, nodes_of
from gossamer.launch.ssh.host import authorized_keys, ports, site_tunnels, tunnel
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify

_KEY_FILE = "certs/tunnel-key"  # in the folder of the run's keys

_introducing = threading.Lock()  # or an older list of peers could replace a newer one


class _KeyPair(NamedTuple):
    private: str
    public: str


def tunnelled_address(first: Node, others: list[Node]) -> str:
    """Reserve a port on the first host, find a route to it, and return its address there."""
    token = secrets.token_hex(8)
    first.record.port = address.begin_trial(first, token)
    find_route(first, others)
    first.call_host(ports.end_trials, first.record.port)
    return join_address("127.0.0.1", first.record.port)


def find_route(first: Node, others: list[Node]) -> None:
    """Record a route that works for these nodes of other hosts, if any. Raises `ConfigError`."""
    record = first.record
    if not others:
        return
    assert record.port
    routes = [_route_of(record)] if record.route else _routes_to(first, record.port)
    token = secrets.token_hex(8)
    key = _new_key()  # only for this trial, so a launch that fails later leaves no key behind
    failures: list[str] = []  # of the likeliest route

    def attempt(route: tunnel.Route, node: Node) -> None:
        failure = node.call_host(tunnel.failure_of, route, key.private)
        if failure:
            where = join_address(route["host"], route["ssh_port"])
            raise RunFailed(f"{node.host}: no tunnel to {first.host} at {where} ({failure})")

    first.call_host(authorized_keys.begin_trial, token, key.public, record.port)
    try:
        for route in routes:
            own = failures_of(partial(attempt, route), others)
            if not own:
                record.route = dict(route)
                return
            failures = failures or own
    finally:
        with suppress(RunFailed):  # then the end of the connection ends the trial
            first.call_host(authorized_keys.end_trial, token)
    raise ConfigError(
        f"{'; '.join(failures)}. Its sshd must allow TCP forwarding, and read "
        f"~/.ssh/authorized_keys. If the hosts reach it at another address, give that as "
        f"--coordinator HOST:SSH_PORT"
    )


def make_key(folder: Path, record: HostsRecord) -> None:
    """Make the run's key, if it needs one and has none."""
    if record.route and not record.public_key:
        key = _new_key()
        write_atomically(keys.folder_of(folder) / _KEY_FILE, key.private, is_private=True)
        record.public_key = key.public


def install(folder: Path, node: Node) -> None:
    """Give a node what the run's tunnels need, if it has any."""
    if node.record.tunnel:
        node.call(site_tunnels.prepare, _members_on_first_host(folder, node.record))
    if node.is_tunnelled:
        key = (keys.folder_of(folder) / _KEY_FILE).read_text("ascii")
        node.call(tunnel.store, _route_of(node.record), key)


def introduce(nodes: list[Node]) -> None:
    """Have the running sites beyond the first host open tunnels to each other where they can."""
    sites = [node for node in nodes if node.is_tunnelled]
    if len({site.host for site in sites}) < 2:
        return
    peers: dict[Node, site_tunnels.Peer | None] = {}

    def admit(site: Node) -> None:
        peers[site] = _admit_peers(site)

    def tell(site: Node) -> None:
        others = [other for other in sites if other.host != site.host]
        site.call(site_tunnels.set_peers, {other.name: peers.get(other) for other in others})

    with _introducing:
        for step in (admit, tell):  # in this order, so that no login is refused
            for failure in failures_of(step, [site for site in sites if site.is_connected]):
                notify("slower_path", f"{failure}; its traffic may pass through the first host")


def _admit_peers(site: Node) -> site_tunnels.Peer | None:
    """Let the run's key reach a site's ports, and return the ways there; None if there are none."""
    listening = site.call(site_tunnels.begin)
    if listening is None or site.host == LOCALHOST:
        return None
    logins = _logins_at(site)
    if not logins:
        return None
    assert site.record.public_key
    site.call(authorized_keys.permit, site.record.public_key, list(listening["ports"].values()))
    return site_tunnels.Peer(**listening, host=site.host, logins=logins)


def _members_on_first_host(folder: Path, record: HostsRecord) -> list[str]:
    members = []
    for node in nodes_of(record):
        if node.host == record.first_host:
            file = read_site_file(keys.folder_of(folder) / f"{node.name}.json")
            members += holders_at(file.worker, file.syncers)
    return members


def revoke(node: Node) -> None:
    """Remove what a node has of the run's key from its host, unless the node runs."""
    if not node.record.public_key or not node.is_connected or node.state() == "running":
        return
    if node.index is None:
        node.call_host(authorized_keys.revoke, node.record.remote)
    else:
        node.call(tunnel.remove_key)
        node.call(authorized_keys.withdraw)


def _route_of(record: HostsRecord) -> tunnel.Route:
    return cast("tunnel.Route", record.route)


def _routes_to(first: Node, port: int) -> list[tunnel.Route]:
    """Return the routes that may lead to a port of the first host, the likeliest first."""
    logins = _logins_at(first, first.record.coordinator)
    if not logins:
        raise ConfigError(f"--tunnel needs a first host with an sshd, unlike {first.host}")
    return [tunnel.Route(**login, port=port) for login in logins]


def _logins_at(node: Node, given: str | None = None) -> list[tunnel.SshLogin]:
    """Return the logins that other hosts may have at a node's sshd, or at its `given` address."""
    about = node.about
    assert about
    if not about["server_address"] or not about["server_port"]:
        return []
    own_port = int(about["server_port"])
    # They come through the user's login, for which ssh has checked the host.
    user, host_keys = node.call_host(authorized_keys.login_here, about["server_address"], own_port)
    settings = ssh_settings(node.host)
    public_port = int(settings["port"])
    given_host, given_port = address.split_given(given)
    if given_host and given_port:
        places = [(given_host, given_port)]
    elif given_host:
        places = [(given_host, public_port), (given_host, own_port)]
    else:
        places = [(settings["hostname"], public_port)]
        places += [(about["server_address"], own_port), (about["name"], own_port)]
    return [
        tunnel.SshLogin(user=user, host=host, ssh_port=ssh_port, host_keys=host_keys)
        for host, ssh_port in dict.fromkeys(places)
    ]


def _new_key() -> _KeyPair:
    key = Ed25519PrivateKey.generate()
    encoding = serialization.Encoding
    unencrypted = serialization.NoEncryption()
    private = key.private_bytes(encoding.PEM, serialization.PrivateFormat.OpenSSH, unencrypted)
    public = key.public_key().public_bytes(encoding.OpenSSH, serialization.PublicFormat.OpenSSH)
    return _KeyPair(private.decode(), public.decode())
