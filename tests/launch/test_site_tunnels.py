"""A site's tunnel to another site, through real sshds on loopback."""

import os
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from gossamer.cluster.relay.forwards import Forwards
from gossamer.launch.ssh.host import ports, site_tunnels, tunnel
from gossamer.launch.ssh.host.folders import FORWARDS
from harnesses.polling import wait_until
from harnesses.ssh_hosts import SSHD

pytestmark = [
    pytest.mark.extended,
    pytest.mark.processes,
    pytest.mark.skipif(not Path(SSHD).exists() or os.getuid() != 0, reason="needs root and sshd"),
]


@pytest.fixture
def start_sshd(tmp_path: Path) -> Iterator[Callable[..., tunnel.SshLogin]]:
    """Start sshds with further options. They share a host key, as cloned machines do."""
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-qN", "", "-ted25519", "-f", key], check=True)
    public = key.with_suffix(".pub").read_text().strip()
    (tmp_path / "authorized").write_text(f'command="cat >/dev/null" {public}')
    Path("/run/sshd").mkdir(exist_ok=True)
    site_tunnels.prepare(tmp_path, [])

    def start(*further: str) -> tunnel.SshLogin:
        (port,) = ports.any_free(1)
        options = [*further, f"ListenAddress=127.0.0.1:{port}", f"HostKey={key}", "PidFile=none"]
        options += [f"AuthorizedKeysFile={tmp_path}/authorized", "StrictModes=no"]
        words = [SSHD, "-D", "-f", os.devnull, *(f"-o{each}" for each in options)]
        sshd = started.enter_context(subprocess.Popen(words))
        started.callback(sshd.terminate)
        wait_until(lambda: ports.can_dial("127.0.0.1", port), running=[sshd])
        login = tunnel.SshLogin(user="root", host="127.0.0.1", ssh_port=port, host_keys=[public])
        tunnel.store(tmp_path, tunnel.Route(**login, port=port), key.read_text())
        return login

    with ExitStack() as started:
        yield start


def peer_with(logins: list[tunnel.SshLogin], port: int) -> site_tunnels.Peer:
    return site_tunnels.Peer(ports={"worker-2": port}, since_s=0, host="gpu3", logins=logins)


def greeting_at(address: str) -> bytes:
    host, _, port = address.partition(":")
    try:
        with socket.create_connection((host, int(port or 0)), timeout=60) as line:
            return line.recv(4)
    except OSError:
        return b""


def test_a_login_at_the_wrong_machine_gives_way_to_the_next(start_sshd, tmp_path: Path) -> None:
    wrong, right = start_sshd("PermitOpen=127.0.0.1:1"), start_sshd("PermitOpen=any")
    peer = peer_with([wrong, right], right["ssh_port"])  # an sshd greets, and so stands for a site
    forwards = Forwards(tmp_path / FORWARDS)
    with closing(site_tunnels._Tunnel(tmp_path, "site-2", peer, "bulk")):
        wait_until(lambda: greeting_at(forwards.address_of("worker-2", is_bulk=True)) == b"SSH-")


def test_a_host_that_forbids_forwarding_is_left_to_the_relay(
    start_sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(tunnel, "RETRY_S", tunnel.REFUSED_RETRY_S)
    login = start_sshd("AllowTcpForwarding=no")
    with closing(site_tunnels._Tunnel(tmp_path, "site-2", peer_with([login], 7806), "bulk")):
        wait_until(lambda: "no tunnel to gpu3 (the sshd refuses" in capsys.readouterr().out)
        assert not Forwards(tmp_path / FORWARDS).address_of("worker-2", is_bulk=True)


def test_a_long_banner_does_not_hide_a_refusal_to_forward(start_sshd, tmp_path: Path) -> None:
    (tmp_path / "banner").write_text("This machine is for authorized use only.\n" * 100)
    wrong = start_sshd("AllowTcpForwarding=no", f"Banner={tmp_path}/banner")
    right = start_sshd("PermitOpen=any")
    peer = peer_with([wrong, right], right["ssh_port"])
    forwards = Forwards(tmp_path / FORWARDS)
    with closing(site_tunnels._Tunnel(tmp_path, "site-2", peer, "bulk")):
        wait_until(lambda: greeting_at(forwards.address_of("worker-2", is_bulk=True)) == b"SSH-")
