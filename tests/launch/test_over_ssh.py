"""`gossamer launch --hosts`. The failures of a run are in tests/stress/over_ssh.py."""

import json
import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
from safetensors.torch import load_file

from gossamer import cli
from gossamer.cli.hosts import ending
from gossamer.cluster.checkpoints.abandoned import write_rollbacks
from gossamer.errors import ConfigError, Interrupted, RunFailed
from gossamer.launch.ssh import monitor
from gossamer.launch.ssh.address import split_given
from gossamer.launch.ssh.connection import login, transfer
from gossamer.launch.ssh.connection.node import Node, nodes_of
from gossamer.launch.ssh.fetching import models
from gossamer.launch.ssh.fetching.download import Download
from gossamer.launch.ssh.fetching.user_files import fetch_outputs
from gossamer.launch.ssh.host import agent, code_copy, folders, ports, processes
from gossamer.launch.ssh.host.processes import State
from gossamer.launch.ssh.host_list import destination_of, parse_hosts
from gossamer.launch.ssh.monitor import Monitor
from gossamer.launch.ssh.options import record_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.starting import startup
from gossamer.launch.ssh.supplies import provision, working_folder
from gossamer.launch.ssh.supplies.working_folder import files_to_copy
from gossamer.report.run_folder import claim_folder
from gossamer.runtime.membership.protocol import Rollback
from harnesses.folder_hosts import put_checkpoint
from harnesses.polling import wait_until
from harnesses.ssh_hosts import ACTIVATE, SshHosts, missing, put, ssh_hosts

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
model.weight.data += 2 + run.worker  # as if it loaded its best epoch
run.keep_model()
json.dump([sys.argv[2:], os.environ["MY_TOKEN"][::-1]], open("-my $result.json", "w"))
open(os.environ["MY_HOST"], "w").close()
"""
# An agent is a process of its own, whose end closes them.
LEAVES_FILES_OPEN = pytest.mark.filterwarnings("ignore::ResourceWarning")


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
    put(tmp_path, {"mpi": "a slots=2 max_slots=4\nb max-slots=3"})
    assert parse_hosts(str(tmp_path / "mpi")) == [("a", 2), ("b", 3)]


@pytest.mark.parametrize(
    ("given", "names"),
    [
        ("gpu[1-3],", "gpu1 gpu2 gpu3"),
        ("me@n[09-10,12].lab:2222,b", "me@n09.lab:2222 me@n10.lab:2222 me@n12.lab:2222 b"),
        ("r[1-2]n[1-2]", "r1n1 r1n2 r2n1 r2n2"),
        ("[fe80::1]:22,fe80::2", "[fe80::1]:22 fe80::2"),
        ("::1,me@lab@gpu,ssh://me@[::1]:8", "::1 me@lab@gpu ssh://me@[::1]:8"),
    ],
)
def test_ranges_stand_for_their_hosts(given: str, names: str) -> None:
    assert [host.name for host in parse_hosts(given)] == names.split()


@pytest.mark.parametrize("given", ["me@", "@gpu1", ":2222", "gpu[1-4", "gpu[a-c]", "-" * 300])
def test_a_malformed_name_is_refused_before_ssh_gets_it(given: str) -> None:
    with pytest.raises(ConfigError, match=r"^--hosts: .{1,200} is not a host"):
        parse_hosts(given)


def test_a_file_is_no_runs_folder(tmp_path: Path) -> None:
    put(tmp_path, {"train.py": ""})
    with pytest.raises(ConfigError, match="has no run that began with --hosts"):
        HostsRecord.read(tmp_path / "train.py")


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("root@rented:40022", "-p 40022 -- root@rented"),
        ("me@[fe80::1]:22", "-p 22 -- me@fe80::1"),
        ("fe80::22", "-- fe80::22"),
        ("ssh://gpu1:8", "-- ssh://gpu1:8"),
    ],
)
def test_a_port_after_a_colon_goes_to_ssh(name: str, words: str) -> None:
    assert destination_of(name) == words.split()


@pytest.mark.parametrize(
    ("given", "host", "port"),
    [
        ("gpu-1.lab", "gpu-1.lab", None),
        ("10.0.0.1:40123", "10.0.0.1", 40123),
        ("fe80::1%eth0", "fe80::1%eth0", None),
        ("[fd00::1]", "fd00::1", None),
        ("[::1]:22", "::1", 22),
    ],
)
def test_the_coordinators_port_is_optional(given: str, host: str, port: int | None) -> None:
    assert split_given(given) == (host, port)


@pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")
def test_the_address_for_metrics_need_not_be_free_on_the_laptop(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(provision, "current_of", fail)
    with socket.create_server(("127.0.0.1", 0)) as used:
        metrics = f"--metrics=127.0.0.1:{used.getsockname()[1]}"
        cli.run(["launch", "--hosts=localhost", metrics, "--", "x"])
    assert "connecting to localhost" in capsys.readouterr().err


def test_the_record_of_the_last_release_opens(tmp_path: Path) -> None:
    stored = """{"version": 1, "directory": "/work", "hosts": [["a", 8], ["c", null]],
    "indices": [0, 2], "words": ["x"], "recipe": null, "attach": true, "activate": ". env",
    "env": [], "gpus": null, "coordinator": null, "metrics": null, "loopback": "127.0.0.1:7700",
    "remote": "work/a-0123abcd", "is_fetched": false}"""
    put(tmp_path, {"hosts.json": stored})
    HostsRecord.update(tmp_path, {})
    record = HostsRecord.read(tmp_path)
    assert (
        json.loads(record.model_dump_json()).items()
        >= (json.loads(stored) | {"version": 5}).items()
    )
    assert (record.workers, record.was_stopped, record.has_model_here) == (3, False, False)


@pytest.mark.parametrize(
    ("now", "indices"), [("c,b", [2, 1]), ("d,c,a", [1, 2, 0]), ("a,a,b,c", [0, 3, 1, 2])]
)
def test_a_host_keeps_its_site_at_a_resume(now: str, indices: list[int]) -> None:
    record = HostsRecord(directory=Path(), hosts=parse_hosts(now))
    record.assign_sites(
        HostsRecord(directory=Path(), hosts=parse_hosts("a,b,c"), indices=[0, 1, 2])
    )
    assert record.indices == indices


@pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")
@pytest.mark.parametrize(("now", "address"), [("a,c", "10.0.0.1"), ("b,a", None)])
def test_the_coordinators_address_goes_with_its_host(now: str, address: str | None) -> None:
    fields = {"hosts": parse_hosts("a,b"), "indices": [0, 1], "words": ("x",)}
    kept = HostsRecord(directory=Path(), coordinator="10.0.0.1", **fields)
    assert record_of({"hosts": now}, kept).coordinator == address


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--hosts=-v -- x", "'-v' is not a host"),
        ("--hosts localhost,, -- x", "'' is not a host"),
        ("--hosts ./absent -- x", "there is no hostfile ./absent"),
        ("--hosts hosts.txt -- x", "there is no hostfile hosts.txt"),
        ("--hosts localhost:8 -- x", "Horovod's number of GPUs"),
        ("--hosts localhost[1-2]:8 -- x", "Horovod's number of GPUs"),
        ("--hosts localhost:ssh -- x", "no SSH port"),
        ("--hosts localhost:0 -- x", "no SSH port"),
        ("--hosts localhost --coordinator localhost:port -- x", "--coordinator: no host can"),
        ("--hosts localhost --coordinator localhost:0 -- x", "--coordinator: no host can"),
        ("--hosts localhost --coordinator http://localhost:80 -- x", "--coordinator: no host can"),
        ("--hosts localhost --coordinator 0.0.0.0 -- x", "--coordinator: no host can"),
        ("--hosts localhost --metrics 9700 -- x", "--metrics: an address is HOST:PORT"),
        ("--hosts localhost[4-1] -- x", "the lowest first"),
        ("--hosts localhost --data absent -- x", "no such file or folder"),
        ("--hosts localhost --data . -- x", "holds the working folder"),
        ("--workers 2 --tunnel --setup true -- x", "--tunnel, --setup: such options need --hosts"),
        ("--workers 2 --spread-syncers -- x", "--spread-syncers: such options need --hosts"),
        ("--hosts localhost --rate fast -- x", "rate: "),
        ("--hosts localhost --bucket folder -- x", "give a URL"),
        ("--hosts localhost gpu2 -- x", "gpu2 counts as a RECIPE"),
        ("--hosts localhost python train.py", "python: a program's command needs `--`"),
        ("--hosts localhost --attach python train.py", "python: a program's command needs `--`"),
        ("--hosts localhost --setup python", "either a RECIPE"),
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
    large, left_out, ignored, secret = caplog.messages
    assert "may hold credentials: .env;" in secret
    assert "the largest file is .gitignore" in large
    assert left_out.startswith("data/x is not copied")
    assert "ignores it: data/, module/a.o;" in ignored


@pytest.mark.parametrize("target", ["../data", "{root}/a", "../{root.name}/a"])
def test_a_link_out_of_the_hosts_copy_is_named(
    target: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "data").symlink_to(target := target.format(root=tmp_path))
    (tmp_path / "a").mkdir()
    (tmp_path / "a/inner").symlink_to("..")
    assert files_to_copy(tmp_path, []) == ["a/inner", "data"]
    assert caplog.messages == [f"{tmp_path}/data is a link, so each host needs {target}"]


class ScriptedNode(Node):
    """A node without a host. A coordinator gives its `answers` in turn, and repeats the last."""

    is_connected = True
    outcome = ""

    def __init__(self, index: int | None, now: State, *answers: object) -> None:
        super().__init__(
            HostsRecord(directory=Path(), hosts=[], indices=[0, 1], workers=2), "gpu", index
        )
        self.now = now
        self.answers = list(answers)

    def _request(self, function: Any, *_: object) -> Any:
        if function is processes.ask:
            return self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if function is processes.outcome:
            return self.outcome
        if function is processes.news:
            return processes.News(state=self.now, outcome=self.outcome, lines=[], offset=0)
        if function is processes.send_signal:
            self.now = "stopped"
        return self.now if function is processes.state else ([], 0)

    def start(self) -> None:
        self.now = "running"


@pytest.fixture
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("POLL_S", "RECONNECT_S"):
        monkeypatch.setattr(monitor, name, 0.001)


@pytest.mark.usefixtures("no_pauses")
def test_the_model_is_fetched_while_a_finished_program_still_runs() -> None:
    site = ScriptedNode(0, "running")
    site.outcome = "finished"
    after_loop = Mock(side_effect=lambda: setattr(site, "now", "finished"))
    Monitor([ScriptedNode(None, "finished"), site], after_loop=after_loop).run()
    after_loop.assert_called_once()


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize(
    ("phase", "members", "end"),
    [("running", [0], "finished"), ("ended", [], "finished"), ("gathering", [], "stopped")],
)
@pytest.mark.parametrize("silences", [0, 2])  # as when a laptop that has slept connects again
def test_a_failed_host_stops_the_others_only_if_they_wait_for_it(
    silences: int, phase: str, members: list[int], end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = ScriptedNode(None, "running", *[{}] * silences, {"phase": phase, "members": members})
    healthy = ScriptedNode(0, "running")

    def finish_after_warning(kind: str, *_: object, **__: object) -> None:
        if kind == "host_failed":
            first.now = healthy.now = "finished"

    monkeypatch.setattr(monitor, "notify", finish_after_warning)
    with pytest.raises(RunFailed, match="gpu") if end == "stopped" else nullcontext():
        Monitor([first, healthy, ScriptedNode(1, "failed")]).run()
    assert healthy.now == end


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize("has_stepped", [False, True])
def test_a_host_that_is_refused_before_its_first_step_stops_the_others(
    has_stepped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [{"worker": 0, "has_stepped": True}, {"worker": 1, "has_stepped": has_stepped}]
    first = ScriptedNode(None, "running", {"phase": "running", "workers": rows})
    healthy = ScriptedNode(0, "running")

    def finish_after_warning(kind: str, *_: object, **__: object) -> None:
        if kind == "host_failed":
            first.now = healthy.now = "finished"

    monkeypatch.setattr(monitor, "notify", finish_after_warning)
    with nullcontext() if has_stepped else pytest.raises(ConfigError, match="gpu"):
        Monitor([first, healthy, ScriptedNode(1, "refused")]).run()
    assert healthy.now == ("finished" if has_stepped else "stopped")


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize(("state", "outcome"), [("killed", ""), ("failed", "stranded no answer")])
def test_a_killed_or_stranded_site_is_started_again_until_the_run_ends(
    state: State, outcome: str, has_ended: bool
) -> None:
    first = ScriptedNode(None, "finished" if has_ended else "running")
    site = ScriptedNode(0, state)
    site.outcome = outcome

    def train_to_the_end() -> None:
        first.now = site.now = "finished"

    site.start = train_to_the_end  # type: ignore[method-assign]
    console = Monitor([first, site])
    console.states[first] = first.now
    console.run()
    assert site.now == (state if has_ended else "finished")


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize(
    ("answer", "end"),
    [({"phase": "ended"}, "finished"), ({}, "finished"), ({"phase": "running"}, "stopped")],
)
def test_a_coordinator_may_outlast_the_sites_only_of_a_finished_run(
    answer: object, end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = ScriptedNode(None, "running", answer)
    monkeypatch.setattr(monitor, "LINGER_S", 0)
    monkeypatch.setattr(monitor, "notify", lambda *_, **__: setattr(first, "now", "finished"))
    with pytest.raises(Interrupted) if end == "stopped" else nullcontext():
        Monitor([first, ScriptedNode(0, "finished")]).run()
    assert first.now == end


def test_a_leftover_that_hangs_is_killed_and_then_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SAVING_S", "KILLED_S"):
        monkeypatch.setattr(startup, name, 0)
    node = Mock(host="gpu", state=Mock(side_effect=["running", "running", "stopped"]))
    startup._end_leftover(node)
    node.call.assert_called_with(processes.kill)
    node.state = Mock(return_value="running")
    with pytest.raises(RunFailed, match="reboot gpu"):
        startup._end_leftover(node)


def test_a_vacant_site_is_drained_until_another_has_stepped() -> None:
    def status(*, has_stepped: bool) -> object:
        return {"members": [0, 1], "workers": [{"role": "worker", "has_stepped": has_stepped}]}

    drained = {"round": 0}
    answers = status(has_stepped=False), drained, status(has_stepped=True), drained, {}
    first = ScriptedNode(None, "running", *answers)
    first.record.indices = [0]
    console = Monitor([first])
    for _ in range(3):
        console._drain_vacant_sites()
    assert first.answers == [drained, {}]


@pytest.mark.parametrize("has_master", [False, True])
def test_a_refused_login_is_repeated_only_late_or_through_a_master(
    has_master: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ssh = f"""#!/bin/sh
    case $1 in -TG) echo controlpath x; exit;; -Ocheck) test -e {tmp_path}/master; exit;; esac
    echo >> {tmp_path}/logins; echo 'me@gpu: Permission denied (publickey).'; exit 255"""
    put(tmp_path, {"ssh": ssh})
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    pacer = login.LoginPacer("gpu")

    def logins_after_attempt() -> int:
        with pytest.raises(login.LoginRefused, match="Permission denied"), pacer.attempt():
            login.Login("gpu", None, needs_gossamer=True)
        return len((tmp_path / "logins").read_text())

    assert [logins_after_attempt() for _ in range(3)] == [1, 1, 1]
    if has_master:
        (tmp_path / "master").touch()
    else:
        later_s = time.monotonic() + login.REFUSED_RETRY_S
        monkeypatch.setattr(login, "time", SimpleNamespace(monotonic=lambda: later_s))
    assert logins_after_attempt() == 2


def test_a_lost_login_does_not_wait_for_the_ssh_of_its_jump_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ssh = f"""#!/bin/sh
    sleep 100 & echo $! > {tmp_path}/jump
    printf 'Timeout, server gpu not responding.' >&2; exit 255"""
    put(tmp_path, {"ssh": ssh})
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    with pytest.raises(login.ConnectionLost, match=r"\(Timeout, server gpu not responding.\)"):
        login.Login("gpu", None, needs_gossamer=True)
    jump = psutil.Process(int((tmp_path / "jump").read_text()))
    assert jump.status() != psutil.STATUS_ZOMBIE
    jump.kill()


@pytest.mark.processes
def test_an_idle_agent_writes_lines_that_an_answer_does_not_include(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    usual = f"HEARTBEAT_S = {agent.HEARTBEAT_S}"
    sources = login._agent_sources().replace(usual, "HEARTBEAT_S = 0.001")
    monkeypatch.setattr(login, "_agent_sources", lambda: sources)
    opened = login.Login(login.LOCALHOST, None, needs_gossamer=False)
    assert [opened._output.readline() for _ in range(3)] == [b"\n"] * 3
    request = json.dumps(["operator", "mul", None, ["x", 10**6]])
    assert json.loads(opened.exchange(request + "\n")) == {"value": "x" * 10**6}
    opened.close()


@pytest.mark.processes
def test_an_agent_ends_with_its_input() -> None:
    opened = login.Login(login.LOCALHOST, None, needs_gossamer=False)
    with closing(opened):
        assert opened._process.stdin
        opened._process.stdin.close()
        assert opened._process.wait(60) == 0


def test_a_login_may_be_closed_again() -> None:
    opened = login.Login(login.LOCALHOST, None, needs_gossamer=False)
    opened.close()
    opened.close()
    assert not opened.is_open
    with pytest.raises(login.ConnectionLost):
        opened.exchange("{}\n")


def fail(*_: object, **__: object) -> None:
    raise RunFailed("gpu: the connection has ended")


def test_a_host_that_is_lost_at_its_start_is_left_to_the_monitor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first, site = ScriptedNode(None, "killed"), ScriptedNode(0, "killed")
    monkeypatch.setattr(Node, "start", lambda node: fail() if node is site else first.start())
    startup.start([first, site])
    assert (first.now, site.now) == ("running", "killed")


@pytest.mark.usefixtures("no_pauses")
def test_ctrl_c_while_the_hosts_start_stops_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes: list[Node] = [ScriptedNode(None, "killed", {}), ScriptedNode(0, "killed")]

    def start(node: Node) -> None:
        ScriptedNode.start(node)
        if node.index is None:
            os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(Node, "start", start)
    monkeypatch.setattr("gossamer.launch.ssh.fetching.models.newest_round", lambda _: 3)
    nodes[0].record.write(tmp_path)
    with pytest.raises((Interrupted, KeyboardInterrupt)):
        ending.follow(tmp_path, nodes, unstarted=nodes)
    assert [node.state() for node in nodes] == ["stopped", "stopped"]


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_failed_copy_leaves_a_folder_that_resumes(
    is_resumed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, before = (HostsRecord(directory=tmp_path, hosts=parse_hosts(h), indices=[0]) for h in "ab")
    if is_resumed:
        before.write(tmp_path)
    monkeypatch.setattr(startup, "settle", fail)
    with pytest.raises(ConfigError, match="has ended"):
        startup.supply(
            tmp_path,
            provision.Current([], []),
            nodes_of(now),
            nodes_of(before) if is_resumed else [],
        )
    with pytest.raises(ConfigError, match="launch --resume"):
        claim_folder(tmp_path)
    assert HostsRecord.read(tmp_path) == (before if is_resumed else now)  # who has the checkpoints


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A site's folder. In place of `gossamer start` it prints its GPUs, and waits for a file."""
    waits = f"echo $CUDA_VISIBLE_DEVICES; until test -e '{tmp_path}/go'; do sleep 0.01; done"
    monkeypatch.setattr(processes, "_gossamer_of", lambda _: ["sh", "-c", waits])
    monkeypatch.setenv("HOME", str(tmp_path))
    folder = tmp_path / "gossamer-runs/a/b/site-0"
    code_copy.prepare(folder, "")
    yield folder
    (tmp_path / "go").touch()
    wait_until(lambda: processes.state(folder) != "running")
    folders.end_launch()


@pytest.fixture
def port(site: Path) -> Iterator[int]:
    """A port that this process has reserved, as an agent does."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        number = unused.getsockname()[1]
    assert ports.reserve([number]) == number
    yield number
    for lock in ports.hand_over():
        lock.close()


PLAIN = processes.Command(
    words=[], site="site-0", variables={}, import_roots=[], gpus=None, is_tunnelled=False
)


def test_a_hundred_hosts_can_try_the_way_to_the_coordinator(port: int) -> None:
    ports.end_trials(None)
    assert ports.begin_trial([port], "ours") == port
    assert {ports.port_behind("127.0.0.1", port, "ours") for _ in range(200)} == {port}
    assert ports.port_behind("127.0.0.1", port, "of another launch") is None
    ports.end_trials(port)
    assert not ports.can_dial("127.0.0.1", port)


@LEAVES_FILES_OPEN
def test_a_site_gets_no_signal_for_its_agent(site: Path) -> None:
    processes.start(site, PLAIN)
    (pid,) = (int(path.read_text()) for path in site.glob("*.pid"))
    assert os.getsid(pid) != os.getsid(0)
    processes.send_signal(site, signal.SIGKILL)
    wait_until(lambda: processes.state(site) == "stopped")


@LEAVES_FILES_OPEN
def test_the_agent_of_a_vanished_launcher_keeps_no_port(
    site: Path, port: int, tmp_path: Path
) -> None:
    processes.start(site, PLAIN)
    assert ports.reserve([port]) is None  # the coordinator is still loading
    (tmp_path / "go").touch()
    wait_until(lambda: processes.state(site) == "finished")
    assert ports.reserve([port]) == port


@LEAVES_FILES_OPEN
def test_a_port_that_a_later_start_needs_outlasts_a_command(
    site: Path, port: int, tmp_path: Path
) -> None:
    (tmp_path / "go").touch()
    processes.start(site, PLAIN | {"keeps_ports": True})
    wait_until(lambda: processes.state(site) == "finished")
    assert ports.reserve([port]) is None


@LEAVES_FILES_OPEN
@pytest.mark.parametrize(
    ("hosts", "gpus", "visible", "seen"),
    [
        ("a slots=2,b slots=4,a slots=1", None, None, ["0,1", "2"]),
        ("a slots=2,b slots=4,a slots=1", 2, None, ["0,1", "2,3"]),
        ("a slots=2,b slots=4,a slots=1", 1, "5,3,1", ["5", "3"]),
        ("a,b,a", None, "5,3,1,0", ["5,3", "1,0"]),
    ],
)
def test_two_sites_on_one_host_do_not_share_their_gpus(
    hosts: str,
    *,
    gpus: int | None,
    visible: str | None,
    seen: list[str],
    site: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if visible:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    record = HostsRecord(directory=Path(), hosts=parse_hosts(hosts), indices=[0, 1, 2], gpus=gpus)
    for node, expected in zip(nodes_of(record)[1::2], seen, strict=True):
        folder = site.with_name(node.name)
        code_copy.prepare(folder, "")
        processes.start(folder, node.command())
        wait_until((folder / "console.log").read_text)
        assert processes.read_log(folder, 0)[0] == [expected]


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
    files = files_to_copy(work, [])
    site.call(code_copy.prepare, "")
    site.call(code_copy.expect, files)
    transfer.send(site, work, "code", files=files)
    (code / "out/model.pt").touch()
    site.call(code_copy.expect, ["train.py", "losses.csv"])  # a resume
    os.utime(code / "losses.csv", (time.time() + 1,) * 2)
    assert sorted(site.call(code_copy.outputs)) == ["losses.csv", "out/model.pt"]


@pytest.mark.extended
@pytest.mark.processes
def test_a_run_that_rewrites_a_file_leaves_that_of_the_run_before(
    nodes: list[Node], tmp_path: Path
) -> None:
    put(tmp_path, {"site-0.json": "", "losses.csv": "none"})
    for run in ("a/first", "a/second"):
        nodes[1].record.remote = run
        startup.settle(tmp_path, nodes[1])
        provision.give_current(provision.Current(["losses.csv"], []), [nodes[1]])
    first, second = sorted(tmp_path.glob("gossamer-runs/a/*/site-0/code/losses.csv"))
    second.write_text("0.5")
    assert first.read_text() == "none"


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("fault", ["damage", "rollback"])
def test_a_bad_checkpoint_hides_no_sound_one(nodes: list[Node], tmp_path: Path, fault: str) -> None:
    hosts = tmp_path / "gossamer-runs/a/b"
    put(hosts, {"coordinator/console.log": ""})
    sites = [hosts / f"site-{index}/run/worker-00{index}" for index in range(2)]
    for site in sites:
        put_checkpoint(site, 2)
        put_checkpoint(site, 3)
    for worker in (*sites, hosts / "coordinator/run/delivered/worker-000"):
        newest = put_checkpoint(worker, 4)
        if fault == "damage":
            (newest / "worker.safetensors").write_text("torn")
    if fault == "rollback":
        back = Rollback(
            generation=1, from_round=4, to_round=3, workers=(0, 1), skip_data=False, skipped_steps=0
        )
        write_rollbacks(hosts / "coordinator/run/coordinator.sqlite.rollbacks.json", "id", [back])
        assert models.newest_round(nodes) == 3
    here = tmp_path / "here"
    here.mkdir()
    assert models.fetch_model(here, Download(nodes))
    fetched = sorted(str(path.relative_to(here)) for path in here.rglob("round-*"))
    assert fetched == ["worker-000/round-000003", "worker-001/round-000003"]


@pytest.mark.extended
@pytest.mark.processes
def test_a_traceback_of_all_hosts_is_shown_once(
    nodes: list[Node], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for node in nodes:
        log = f'Traceback (most recent call last):\n  File "/{node.name}/a.py"\nNameError: x\n'
        put(tmp_path / "gossamer-runs/a/b" / node.name, {"console.log": log, "exit": "0"})
        node.offset = 0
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
    monkeypatch.setattr("gossamer.launch.results.export_newest", lambda _, out, **__: out.mkdir())
    nodes[0].record.write(tmp_path)
    with pytest.raises(RunFailed, match="site-0: typo"):
        ending.follow(tmp_path, nodes, unstarted=[])
    assert (tmp_path / "files/scores").read_text() == "0.9"
    assert "the trained model is in" in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("outcome", ["", "late it has missed the end"])
def test_the_files_of_a_site_that_has_left_early_are_not_the_result(
    nodes: list[Node], tmp_path: Path, outcome: str
) -> None:
    name = "run/site/worker.outcome"
    early = {"code/out/weights": "older", "code/out/own": "older", name: outcome}
    final = {"code/out/weights": "final", name: "finished"}
    for node, left in zip(nodes[1:], (early, final), strict=True):
        put(tmp_path / "gossamer-runs/a/b" / node.name, left | {"copied.json": "[]"})
    assert fetch_outputs(tmp_path, nodes[1:], Download(nodes))
    assert [path.read_text() for path in tmp_path.glob("files/out/*")] == ["final"]


@pytest.mark.parametrize(
    ("code", "state"), [("0", "finished"), ("3", "failed"), ("130", "stopped"), ("137", "killed")]
)
def test_a_killed_site_is_told_from_a_stopped_one(tmp_path: Path, code: str, state: object) -> None:
    put(tmp_path, {"exit": code})
    assert processes.state(tmp_path) == state


@pytest.mark.extended
@pytest.mark.processes
def test_each_unfit_host_is_named_before_anything_is_made(hosts: SshHosts) -> None:
    hosts.power_off("gpu2")
    (hosts.root / "gpu3" / "my env").unlink()
    output = hosts.gossamer("launch", "--hosts=gpu1,gpu2,gpu3", *ACTIVATE, "--", "x").output(2)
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
    assert output.count("sites alone") == output.count("with setup, start and download") == 1

    weight = load_file(out / "model/model.safetensors")["weight"].item()
    assert weight == pytest.approx(5 + 2, abs=0.01)  # the first site's, from after its loop
    assert json.loads((out / "files/-my $result.json").read_text()) == [words, token[::-1]]
    assert sorted(path.name for path in out.glob("files/gpu*")) == ["gpu1", "gpu2"]
    verdict = json.loads((out / "summary.json").read_text())["verdict"]
    assert f"of {verdict['planned']:,} planned" in (out / "report.html").read_text()
    taped = sorted(path.parent.name for path in out.glob("*/tape.jsonl"))
    assert taped == ["worker-000", "worker-001"]
    (site_file,) = hosts.root.glob("gpu2/gossamer-runs/*/*/*/site-*.json")
    assert (site_file.name, site_file.stat().st_mode & 0o777) == ("site-1.json", 0o600)
    assert (site_file.parent / "code/#a\nb").exists()
    assert not [p for p in hosts.root.rglob("*") if p.is_file() and b"s3cret" in p.read_bytes()]
    hosts.wait_until_idle()
