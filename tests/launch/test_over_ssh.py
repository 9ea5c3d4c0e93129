"""`gossamer launch --hosts`. The failures of a run are in tests/stress/over_ssh.py."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from safetensors.torch import load_file

from gossamer import __version__, cli, exporting
from gossamer.commands import launch_hosts
from gossamer.errors import RunFailed
from gossamer.launch.ssh import working_folder
from gossamer.launch.ssh.agent import Agent
from gossamer.launch.ssh.monitor import Monitor
from gossamer.launch.ssh.node import Node, nodes_of
from gossamer.launch.ssh.record import HostsRecord, parse_hosts
from gossamer.launch.ssh.working_folder import files_to_copy
from harnesses.ssh_hosts import ACTIVATE, SshHosts, missing, ssh_hosts

TRAIN = """
import json, os, sys, time, torch, gossamer as gm

model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with gm.join(model=model, optimizer=optimizer) as run:
    print("sees GPUs", os.environ["CUDA_VISIBLE_DEVICES"])
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.05)
    while not run.over:
        optimizer.zero_grad()
        loss = (model.weight - 5).square().sum()
        loss.backward()
        optimizer.step()
        run.step(loss)
json.dump([sys.argv[2:], os.environ["MY_TOKEN"][::-1]], open("-my $result.json", "w"))
open(os.environ["MY_HOST"], "w").close()
"""


def put(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[SshHosts]:
    if reason := missing():
        pytest.skip(reason)
    with ssh_hosts(tmp_path) as running:
        yield running


def test_hosts_come_from_a_list_or_a_hostfile(tmp_path: Path) -> None:
    assert parse_hosts("a, me@b,ssh://c:22") == [("a", None), ("me@b", None), ("ssh://c:22", None)]
    put(tmp_path, {"hosts": "# ours\r\na slots=8  # new\r\n\r\nb\r\n"})
    assert parse_hosts(str(tmp_path / "hosts")) == [("a", 8), ("b", None)]


@pytest.mark.parametrize(
    ("now", "indices"), [("c,b", [2, 1]), ("d,c,a", [1, 2, 0]), ("a,a,b,c", [0, 3, 1, 2])]
)
def test_a_host_keeps_its_site_at_a_resume(now: str, indices: list[int]) -> None:
    record = HostsRecord(directory=Path(), hosts=parse_hosts(now))
    record.assign_sites(
        HostsRecord(directory=Path(), hosts=parse_hosts("a,b,c"), indices=[0, 1, 2])
    )
    assert record.indices == indices


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--hosts=-v -- x", "'-v' is not a host"),
        ("--hosts localhost,, -- x", "'' is not a host"),
        ("--hosts ./absent -- x", "an existing file"),
        ("--hosts localhost", "either a RECIPE"),
        ("--hosts localhost --workers 2 -- x", "--workers"),
        ("--hosts localhost --cpus 2 -- x", "--cpus"),
        ("--hosts localhost --attach cluster", "--attach"),
        ("--hosts localhost ../my.toml", "in the working folder"),
        ("--hosts localhost --env MY_TOKEN=secret -- x", "--env MY_TOKEN: export"),
        ("--hosts localhost --resume .", "that began with --hosts"),
        ("--workers 2 --activate true -- x", "need --hosts"),
    ],
)
def test_wrong_options_get_one_line(
    line: str,
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert cli.run(["launch", *line.split()]) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert message in error
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("repositories", [(), ("work", "work/module"), (".",)])
def test_ignored_files_runs_and_environments_are_not_copied(
    repositories: tuple[str, ...],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    copied = {".gitignore": "data/\n.env", "module/.gitignore": "*.o", "module/runs/a b.py": ""}
    others = "data/x .env module/a.o runs/x env/pyvenv.cfg old/program.json ab/certs/ca-key.pem"
    put(tmp_path, {".gitignore": "work"})
    put(tmp_path / "work", copied | dict.fromkeys(others.split(), ""))
    for name in repositories:
        subprocess.run(["git", "init", "-q", tmp_path / name], check=True)
    monkeypatch.setattr(working_folder, "LARGE_BYTES", 10)
    assert files_to_copy(tmp_path / "work", ["--data=./data/x", "python"]) == sorted(copied)
    large, left_out = caplog.messages
    assert "the largest file is .gitignore" in large
    assert left_out.startswith("data/x is not copied")


def test_a_link_out_of_the_folder_is_named(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "data").symlink_to("../data")
    (tmp_path / "inner").symlink_to(".")
    assert files_to_copy(tmp_path, []) == ["data", "inner"]
    assert caplog.messages == [f"{tmp_path}/data is a link, so each host needs ../data"]


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Node]]:
    """A coordinator and two sites on this machine, connected but not started."""
    if not shutil.which("rsync"):
        pytest.skip("needs rsync")
    monkeypatch.setenv("HOME", str(tmp_path))
    twice = parse_hosts("localhost,localhost")
    nodes = nodes_of(HostsRecord(directory=tmp_path, hosts=twice, indices=[0, 1], remote="a/b"))
    for node in nodes:
        node.connect()
    yield nodes
    for node in nodes:
        node.close()


@pytest.mark.extended
@pytest.mark.processes
def test_outputs_in_an_empty_folder_and_rewritten_files_come_back(
    nodes: list[Node], tmp_path: Path
) -> None:
    site, work, code = nodes[1], tmp_path / "work", tmp_path / "gossamer-runs/a/b/site-0/code"
    put(work, {"train.py": "", "old.py": "", "losses.csv": ""})
    (work / "out").mkdir()
    site.call("prepare", "", files := files_to_copy(work, []))
    site.copy(work, "code", files=files)
    (code / "out/model.pt").touch()
    site.call("prepare", "", ["train.py", "losses.csv"])  # a resume
    os.utime(code / "losses.csv", (time.time() + 1,) * 2)
    assert sorted(site.call("outputs")) == ["losses.csv", "out/model.pt"]


@pytest.mark.extended
@pytest.mark.processes
def test_a_traceback_of_all_hosts_is_shown_once(
    nodes: list[Node], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for node in nodes:
        log = f'Traceback (most recent call last):\n  File "/{node.name}/a.py"\nNameError: x\n'
        put(tmp_path / "gossamer-runs/a/b" / node.name, {"console.log": log, "exit": "0"})
    Monitor(nodes).run()
    output = capsys.readouterr().out
    assert (output.count("NameError"), output.count("the same traceback")) == (1, 2)


@pytest.mark.extended
@pytest.mark.processes
def test_a_program_that_fails_after_its_training_keeps_its_files(
    nodes: list[Node],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    for node, code in zip(nodes, "033", strict=True):
        left = {"console.log": "typo\n", "exit": code, "code/scores": "0.9", "copied.json": "[]"}
        put(tmp_path / "gossamer-runs/a/b" / node.name, left | {"run/other": ""})
    monkeypatch.setattr(exporting, "export_run", lambda _, out: SimpleNamespace(note=out.mkdir()))
    monkeypatch.setattr(launch_hosts, "write_page", lambda _: None)
    with pytest.raises(RunFailed, match="site-0: typo"):
        launch_hosts._follow(tmp_path, nodes)
    assert (tmp_path / "files/scores").read_text() == "0.9"
    assert "the trained model is in" in capsys.readouterr().err


@pytest.mark.parametrize(("code", "state"), [("0", 0), ("130", 130), ("137", "killed")])
def test_a_killed_site_is_told_from_a_stopped_one(tmp_path: Path, code: str, state: object) -> None:
    (agent := Agent()).folder = tmp_path
    put(tmp_path, {"exit": code})
    assert agent.state() == state


@pytest.mark.extended
@pytest.mark.processes
def test_each_unfit_host_is_named_before_anything_is_made(hosts: SshHosts) -> None:
    put(hosts.root / "gpu1", {"old/gossamer.py": "__version__ = '0.6.0'"})
    with (hosts.root / "gpu1" / "my env").open("a") as file:
        file.write("PYTHONPATH=~/old\n")
    hosts.power_off("gpu2")
    (hosts.root / "gpu3" / "my env").unlink()
    output = hosts.gossamer("launch", "--hosts=gpu1,gpu2,gpu3", *ACTIVATE, "--", "x").output(2)
    assert f"gpu1: has Gossamer 0.6.0, and this machine {__version__}; install" in output
    assert "gpu2: no SSH connection" in output
    assert "gpu3: --activate has failed" in output
    assert not [*hosts.work.iterdir(), *hosts.root.glob("*/gossamer-runs")]


@pytest.mark.standard
@pytest.mark.processes
def test_a_run_outlives_its_launcher_and_its_model_comes_back(hosts: SshHosts) -> None:
    words, token = ["a b", "$HOME", "'\"`", "--", "-x", ""], "hf_s3cret 'of' $mine"
    hosts.environment["MY_TOKEN"] = token
    put(hosts.work, {"train.py": TRAIN, "hosts": "gpu1 slots=2\nroot@gpu2 slots=1", "#a\nb": ""})
    go, out = hosts.root / "go", hosts.work / "a: run"
    options = ["--hosts=hosts", "--env=MY_TOKEN", "--rounds=3", "--out=a: run", *ACTIVATE]
    options += ["--method=local_sgd:inner_steps=20", "--set=network.deadline=10min"]
    launcher = hosts.gossamer("launch", *options, "--", "python", "train.py", str(go), *words)
    launcher.wait_for("gpu1 | sees GPUs 0,1\n")
    launcher.wait_for("root@gpu2 | sees GPUs 0\n")
    assert "s3cret" not in str([hosts.processes(name) for name in ("gpu1", "gpu2", "laptop")])
    launcher.process.kill()

    status = json.loads(hosts.gossamer("status", out.name, "--json").output())
    assert [row["name"] for row in status["workers"] if row["alive"]] == ["gpu1", "root@gpu2"]
    assert status["name"] == "a-run"
    go.touch()
    output = hosts.gossamer("launch", "--resume", out.name).output()
    assert "gossamer-runs" not in output  # the hosts' own advice would mislead here

    assert load_file(out / "model/model.safetensors")["weight"].item() == pytest.approx(5, abs=0.01)
    assert json.loads((out / "files/-my $result.json").read_text()) == [words, token[::-1]]
    assert sorted(path.name for path in out.glob("files/gpu*")) == ["gpu1", "gpu2"]
    assert "<html" in (out / "report.html").read_text()
    (site_file,) = hosts.root.glob("gpu2/gossamer-runs/*/*/*/site-*.json")
    assert (site_file.name, site_file.stat().st_mode & 0o777) == ("site-1.json", 0o600)
    assert (site_file.parent / "code/#a\nb").exists()
    assert not [p for p in hosts.root.rglob("*") if p.is_file() and b"s3cret" in p.read_bytes()]
    hosts.wait_until_idle()
