"""`launch --hosts` on hosts that accept only SSH, and lack Gossamer."""

import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from safetensors.torch import load_file

from gossamer.launch.ssh import tunnels
from gossamer.launch.ssh.host import authorized_keys
from gossamer.launch.ssh.supplies import own_wheel
from harnesses.polling import wait_until
from harnesses.ssh_hosts import (
    ACTIVATE,
    PATIENCE_S,
    SshHosts,
    missing,
    put,
    put_wheel,
    python_with,
    ssh_hosts,
)
from harnesses.warm_python import COLD

TRAIN = """
import os, pathlib, sys, time, torch, gossamer as gm
from helper import mean
from mine import SCALE

target = SCALE * mean(pathlib.Path(sys.argv[1], "rows").read_text().split())
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with gm.join(model=model, optimizer=optimizer) as run:
    print(f"site{run.worker} has joined")  # equal lines would be shown once
    while not os.path.exists(sys.argv[2]):
        time.sleep(0.05)
    while not run.over:
        optimizer.zero_grad()
        loss = (model.weight - target).square().sum()
        loss.backward()
        optimizer.step()
        run.step(loss)
"""
OTHER_KEYS = "# mine\r\nssh-ed25519 AAAA me@home gossamer\n"


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[SshHosts]:
    if reason := missing():
        pytest.skip(reason)
    with ssh_hosts(tmp_path) as running:
        put(tmp_path, {"gpu2/.ssh/authorized_keys": OTHER_KEYS})
        yield running


def has_key(hosts: SshHosts) -> bool:
    content = hosts.authorized_keys("gpu2").read_bytes()
    assert content.startswith(OTHER_KEYS.encode())
    return content != OTHER_KEYS.encode()


@pytest.mark.parametrize("before", [b"", b"a\n\n# \xff\r\nb gossamer:p/run-2\n", b"no end of line"])
def test_the_other_lines_of_authorized_keys_stay_whole(
    before: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "real").write_bytes(before)
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/authorized_keys").symlink_to(tmp_path / "real")
    for port in (7700, 7701):
        authorized_keys._add("gossamer:p/run", "ssh-ed25519 AAAA", port)
    *others, own = (tmp_path / "real").read_bytes().splitlines()
    assert others == before.splitlines()
    assert b'permitopen="127.0.0.1:7701"' in own
    with (tmp_path / "real").open("ab") as file:
        file.write(b"later\n")
    authorized_keys.revoke("p/run")
    assert (tmp_path / "real").read_bytes().splitlines() == [*before.splitlines(), b"later"]


def test_nodes_that_share_a_home_share_a_line_until_the_last_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def permitted() -> list[list[str]]:
        lines = (tmp_path / ".ssh/authorized_keys").read_text().splitlines()
        return [sorted(re.findall(r'permitopen="127.0.0.1:(\d+)"', line)) for line in lines]

    monkeypatch.setenv("HOME", str(tmp_path))
    run = tmp_path / "gossamer-runs/p/run"
    authorized_keys.permit(run / "site-3", "ssh-ed25519 FORMER", [9])
    for node, ports in (("coordinator", [1]), ("site-1", [2, 3]), ("site-1", [1, 4])):
        authorized_keys.permit(run / node, "ssh-ed25519 AAAA", ports)
    assert permitted() == [["1", "1", "4"]]
    authorized_keys.withdraw(run / "site-1")
    assert permitted() == [["1"]]
    authorized_keys.withdraw(run / "coordinator")
    assert permitted() == []


@pytest.mark.parametrize(("exit_code", "stays"), [("0", False), ("3", False), ("137", True)])
def test_only_the_key_of_a_killed_coordinator_stays_for_its_restart(
    exit_code: str, stays: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    folder = tmp_path / "gossamer-runs/p/run/coordinator"
    put(folder, {"exit": exit_code})
    authorized_keys._add("gossamer:p/run", "ssh-ed25519 AAAA", 7700)
    authorized_keys.withdraw_at_end(folder)
    assert ("gossamer:p/run" in (tmp_path / ".ssh/authorized_keys").read_text()) == stays


@pytest.mark.extended
@pytest.mark.processes
def test_the_runs_key_gets_no_command_and_no_other_port(
    hosts: SshHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = tunnels._new_key()
    monkeypatch.setenv("HOME", str(hosts.root / "gpu2"))
    authorized_keys._add("gossamer:p/run", key.public, 7700)
    put(hosts.root, {"run-key": key.private})
    (hosts.root / "run-key").chmod(0o600)
    greets = "import socket, sys; s = socket.create_server(('', int(sys.argv[1]))); print('up')\n"
    greets += "while True:\n with s.accept()[0] as c: c.sendall(b'hello')"
    for port in ("7700", "7701"):
        inside = hosts.network.inside(1)
        hosts.run(*inside, sys.executable, "-uc", greets, port).wait_for("up")

    def ssh(*words: str, code: int) -> str:
        options = ["-F/dev/null", f"-i{hosts.root}/run-key", "-oIdentityAgent=none", "-p2222"]
        options += ["-oIdentitiesOnly=yes", f"-oUserKnownHostsFile={hosts.root}/known_hosts"]
        options += ["-oExitOnForwardFailure=yes", hosts.network.address(1)]
        return hosts.run("ssh", *options, *words).output(code)

    assert "hello" in ssh("-W127.0.0.1:7700", code=0)
    for address in ("127.0.0.1:7701", f"{hosts.network.address(2)}:2222"):
        assert "administratively prohibited" in ssh(f"-W{address}", code=255)
    assert "forwarding failed" in ssh("-N", "-R7702:127.0.0.1:7702", code=255)
    for command in ("touch {}", "idle; touch {}", "$(touch {})", "x = x -o `touch {}`"):
        ssh(command.format(hosts.root / "ran"), code=1)
    assert not (hosts.root / "ran").exists()

    tries = "import json, sys; from gossamer.launch.ssh.host.tunnel import failure_of\n"
    tries += "print(failure_of(json.loads(sys.argv[1]), open(sys.argv[2]).read()))"
    route = {"user": "root", "host": hosts.network.address(1), "ssh_port": 2222, "port": 7700}
    host_key = (hosts.root / "host_key.pub").read_text()
    for known, said in ((host_key, "None"), (key.public, "Host key verification failed")):
        words = [json.dumps(route | {"host_keys": [known]}), str(hosts.root / "run-key")]
        assert said in hosts.run(sys.executable, "-c", tries, *words).output()


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_the_runs_key_is_gone_after_ctrl_c_and_after_the_clean_up_of_a_crash(
    hosts: SshHosts,
) -> None:
    hosts.rent(Path(sys.executable).parent)
    words = ["launch", "--hosts=gpu2,gpu3", "--out=run", *ACTIVATE]
    assert "add --tunnel" in hosts.gossamer(*words, "--", "sleep", "9999").output(2)
    put(hosts.work, {"version": "first"})
    # Ctrl-C reaches the whole process group, which a warm Python's children are not in.
    launcher = hosts.run(COLD, "-m", "gossamer", *words, "--tunnel", "--", "sleep", "9999")
    launcher.wait_for("Ctrl-C stops it")
    assert has_key(hosts)
    os.killpg(launcher.process.pid, signal.SIGINT)
    assert launcher.output(130).count("interrupted") == 1
    assert not has_key(hosts)
    hosts.wait_until_idle()

    # A stopped run takes the code of its resume, and one that has crashed keeps its own.
    for version in ("second", "third"):
        put(hosts.work, {"version": version})
        hosts.gossamer("launch", "--resume=run").wait_for("Ctrl-C stops it")
        copies = hosts.root.glob("gpu?/gossamer-runs/*/*/site-?/code/version")
        assert [copy.read_text() for copy in copies] == ["second", "second"]
        for name in ("laptop", "gpu2", "gpu3"):
            hosts.power_off(name)
        for name in ("gpu2", "gpu3"):
            hosts.boot(name)
    assert has_key(hosts)
    assert "removed run from the hosts" in hosts.gossamer("clean").output()
    assert not has_key(hosts)


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.scheduled
def test_a_run_needs_only_ssh_and_mends_its_tunnel_without_a_launcher(hosts: SshHosts) -> None:
    hosts.rent(python_with(hosts.root / "python", ["pip", *own_wheel.requirements(["cluster"])]))
    put_wheel(hosts.work / "wheels", "helper", "1", "mean = lambda x: sum(map(int, x)) / len(x)")
    put(hosts.work, {"train.py": TRAIN, "requirements.txt": "helper", ".gitignore": "my*data"})
    put(hosts.work, {"pyproject.toml": "[project]", "src/mine.py": "SCALE = 2"})
    put(hosts.work, {"my $data/rows": "1 2 3"})
    hosts.environment["PIP_NO_INDEX"] = "1"
    options = [f"--hosts=gpu2,root@{hosts.network.address(2)}:2222", "--tunnel", "--out=run"]
    options += ["--setup=pip install -f wheels -r requirements.txt", "--env=PIP_NO_INDEX"]
    options += ["--data=my $data", "--method=local_sgd:inner_steps=20", "--rounds=3"]
    options += ["--set=network.deadline=10min"]
    go = hosts.root / "go"
    launcher = hosts.gossamer("launch", *options, "--", "python", "train.py", "my $data", str(go))
    launcher.wait_for("has joined", times=2)
    hosts.power_off("laptop")
    hosts.break_tunnel("gpu3")
    go.touch()
    wait_until(lambda: not has_key(hosts), timeout_s=PATIENCE_S)
    hosts.wait_until_idle()

    assert "its model has not been fetched" in hosts.gossamer("clean").output()
    assert "the trained model is in" in hosts.gossamer("stop", "run").output()
    weight = load_file(hosts.work / "run/model/model.safetensors")["weight"].item()
    assert weight == pytest.approx(4, abs=0.01)
    assert (
        "the tunnel to the first host is down"
        in (hosts.work / "run/site-1/console.log").read_text()
    )
    assert (hosts.work / "run/worker-001/metrics.jsonl").read_text().count('"round"') >= 3
    assert not (hosts.work / "run/files").exists()
    hosts.gossamer("clean", "--all").output()
    left = hosts.root.glob("gpu?/gossamer-runs/**/*")
    assert not [path for path in left if path.is_file() and path.suffix != ".lock"]
