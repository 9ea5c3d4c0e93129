"""A run over SSH outlives any of its hosts. More real runs are in tests/stress/lost_hosts.py."""

import json
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import closing
from multiprocessing.pool import ThreadPool
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossamer import cli
from gossamer.cli.hosts import ending, launch_hosts
from gossamer.cluster.coordinator.collector import not_delivered
from gossamer.cluster.coordinator.store import Store
from gossamer.core.files.run_files import REVISED_ELSEWHERE, STORE_FILE
from gossamer.core.shell import print_note
from gossamer.errors import ConfigError, Interrupted
from gossamer.launch.sites.site_file import read_site_file
from gossamer.launch.ssh import address, host_watch, keys
from gossamer.launch.ssh.connection import node
from gossamer.launch.ssh.connection.node import Node, nodes_of
from gossamer.launch.ssh.host import folders, holdings, ports
from gossamer.launch.ssh.host_list import parse_hosts
from gossamer.launch.ssh.host_watch import Change, HostWatch
from gossamer.launch.ssh.options import record_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.starting import startup
from gossamer.launch.ssh.starting.launcher import Launcher, _refuse_move_while_offline
from gossamer.launch.ssh.starting.start import Ready
from gossamer.launch.ssh.supplies.working_folder import files_to_copy
from gossamer.runtime.membership.persistence import dump
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from harnesses import lost_hosts
from harnesses.folder_hosts import FolderHosts, put_checkpoint
from harnesses.notices import Notices
from harnesses.polling import wait_until
from harnesses.processes import SHORT_DEADLINE_S
from harnesses.ssh_hosts import NAMES, missing, put, ssh_hosts

RUN = Path("run")

pytestmark = [
    pytest.mark.extended,
    pytest.mark.processes,
    pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync"),
]


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FolderHosts]:
    """Hosts whose launcher starts the nodes, and then disconnects."""
    put(tmp_path, {"work/train.py": "first", "hosts/empty": ""})
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("PATH", f"{tmp_path}/hosts/bin:{os.environ['PATH']}")
    monkeypatch.setattr(launch_hosts, "follow", lambda _, __, nodes, ___: startup.start(nodes))
    monkeypatch.setattr(node, "RETRY_PAUSES_S", ())
    monkeypatch.setattr(address, "_names_of", lambda *_: ["127.0.0.1"])  # and never this machine's
    with closing(FolderHosts(tmp_path / "hosts")) as made:
        yield made


def launch(hosts: FolderHosts, names: str, *options: str) -> HostsRecord:
    assert cli.run(["launch", f"--hosts={names}", "--out=run", *options, "--", "x"]) == 0
    sites = (f"{name}/site-{index}" for index, name in enumerate(names.split(",")))
    hosts.wait_for(f"{names[0]}/coordinator {' '.join(sites)}")
    return HostsRecord.read(RUN)


def resume(*options: str) -> int:
    return cli.run(["launch", "--resume=run", *options])


def adapt(followed: HostsRecord, change: Change) -> None:
    """Act as a launcher whose watch has found a change."""
    with closing(Launcher(print_note)) as launcher:
        startup.start(launcher._adapt(RUN, followed, change).unstarted)


def starts(hosts: FolderHosts, host: str, name: str) -> list[str]:
    return (hosts.run_on(host) / name / "run/starts").read_text().splitlines()


def test_only_a_first_host_that_nobody_reaches_for_two_deadlines_is_lost(
    hosts: FolderHosts,
) -> None:
    nodes = nodes_of(launch(hosts, "a,b", "--set=network.deadline=50s"))
    watch = HostWatch(RUN, nodes)

    def looks(*times_s: float) -> list[Change | None]:
        return [watch.look(dict.fromkeys(nodes, "unreachable"), at_s) for at_s in times_s]

    hosts.hide("a")  # from the laptop alone
    assert looks(0, 1000) == [None, None]
    assert resume() == 0
    assert hosts.running() == {"a/coordinator", "a/site-0", "b/site-1"}

    put(hosts.root, {"a/cut": ""})  # its port still accepts connections, as a proxy's does
    assert looks(2000) == [None]
    hosts.hide("b")  # the laptop is offline
    assert looks(3000, 4000) == [None, None]
    assert resume() == 2
    hosts.show("b")
    assert looks(5000, 5099, 5100) == [None, None, "lost"]


def test_a_finished_run_does_not_wait_for_its_first_host(
    hosts: FolderHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = launch(hosts, "a,b")
    nodes = nodes_of(record)
    watch = HostWatch(RUN, nodes)
    states = dict.fromkeys(nodes, "unreachable") | {nodes[-1]: "finished"}
    hosts.power_off("a")
    hosts.close()
    site = hosts.run_on("b") / "site-1"
    put(site, {"exit": "0", "run/site-1/worker-1.outcome": "finished"})
    worker = site / "run/worker-001"
    put(worker, {"summary.json": json.dumps({REVISED_ELSEWHERE: True}), "model/weights": "trained"})
    assert watch.look(states, 0) is None
    put(worker, {"summary.json": '{"rounds_completed": 9}'})
    assert watch.look(states, 0) == "lost"

    written = {}
    monkeypatch.setattr(launch_hosts, "follow", ending.follow)
    monkeypatch.setattr(ending, "_write_results", lambda _, **how: written.update(how))
    with closing(Launcher(print_note)) as launcher:
        nodes[-1].connect()
        launch_hosts._follow_to_end(launcher, Ready(RUN, nodes, unstarted=[]))
    nodes[-1].close()
    assert written["is_finished"]
    assert (RUN / "worker-001/model/weights").read_text() == "trained"


def test_an_offline_laptop_does_not_move_the_run_to_its_own_site() -> None:
    own = SimpleNamespace(host="localhost", is_connected=True)
    nodes = [SimpleNamespace(host=host, is_connected=False) for host in "ab"]
    census = SimpleNamespace(nodes=[*nodes, own], connected=[own], silent=["a"])
    _refuse_move_while_offline(RUN, census)
    census.silent.append("b")
    with pytest.raises(ConfigError, match="may be offline"):
        _refuse_move_while_offline(RUN, census)


@pytest.mark.parametrize(("other", "change"), [("b", "lost"), ("localhost", None)])
def test_only_another_machine_witnesses_the_first_hosts_loss(
    other: str, change: Change | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reached_by_none(_: Path, witnesses: list[Node]) -> bool | None:
        return False if witnesses else None

    monkeypatch.setattr(Node, "connect", lambda _: None)
    monkeypatch.setattr(Node, "is_connected", True)
    monkeypatch.setattr(host_watch, "is_coordinator_reached", reached_by_none)
    nodes = nodes_of(HostsRecord(directory=Path(), hosts=parse_hosts(f"a,{other}"), indices=[0, 1]))
    watch = HostWatch(RUN, nodes)
    states = dict.fromkeys(nodes, "unreachable") | {nodes[-1]: "running"}
    assert [watch.look(states, at_s) for at_s in (0, 1000)] == [None, change]


@pytest.mark.parametrize(("key", "stays"), [("FORMER", False), ("PRESENT", True)])
def test_fencing_removes_a_former_key_but_not_the_present_one_in_a_shared_home(
    key: str, stays: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    users_line = "ssh-ed25519 OWN me@laptop\n"
    both_lines = f"{users_line}ssh-ed25519 {key} gossamer:work/run\n"
    put(tmp_path, {".ssh/authorized_keys": both_lines})
    put(tmp_path / folders.ROOT, {"work/run/coordinator/moves": "0"})
    assert holdings.fence("work/run", 1, "ssh-ed25519 PRESENT") == ["coordinator"]
    assert (tmp_path / ".ssh/authorized_keys").read_text() == (both_lines if stays else users_line)


def test_a_new_host_gets_the_site_of_the_survivor_that_it_replaces(hosts: FolderHosts) -> None:
    former = launch(hosts, "a,b")
    former.keep_sites([1])
    assert record_of({"hosts": "d"}, former).indices == [1]


def test_a_first_host_that_returns_is_ended_and_joins_as_a_site(hosts: FolderHosts) -> None:
    launch(hosts, "a,b")
    shutil.copytree(RUN, "../copy")
    hosts.hide("a")
    put(hosts.root, {"a/cut": "", "../work/train.py": "second"})
    assert resume() == 0
    hosts.wait_for("a/coordinator a/site-0 b/coordinator b/site-1")

    hosts.show("a")
    assert cli.run(["launch", "--resume=../copy"]) == 2
    hosts.hide("b")
    assert resume() == 2
    hosts.show("b")
    record = HostsRecord.read(RUN)
    nodes = nodes_of(record)
    watch = HostWatch(RUN, nodes)
    with closing(nodes[0]) as first:
        first.connect()
        put(hosts.root, {"b/cut": ""})  # as while the new coordinator loads
        assert watch.look(dict.fromkeys(nodes, "running"), 0) is None
        (hosts.root / "b/cut").unlink()
        assert watch.look(dict.fromkeys(nodes, "running"), 0) == "returned"
    adapt(record, "returned")
    hosts.wait_for("a/site-0 b/coordinator b/site-1")
    assert len(starts(hosts, "a", "site-0")) == len(starts(hosts, "b", "coordinator")) == 1
    assert (hosts.run_on("a") / "site-0/code/train.py").read_text() == "first"
    assert starts(hosts, "a", "superseded/coordinator")


def test_a_move_survives_the_loss_of_its_target(
    hosts: FolderHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = launch(hosts, "a,b,c")
    settle = startup.settle

    def settle_and_lose(folder: Path, each: Node) -> None:
        settle(folder, each)
        if each.label == "b/coordinator":
            hosts.power_off("b")

    monkeypatch.setattr(startup, "settle", settle_and_lose)
    hosts.power_off("a")
    adapt(record, "lost")
    hosts.wait_for("c/coordinator c/site-2")
    moved = HostsRecord.read(RUN)
    assert (moved.workers, sorted(moved.away)) == (3, [0, 1])


def test_two_launchers_move_a_run_once(hosts: FolderHosts, notices: Notices) -> None:
    record = launch(hosts, "a,b")
    hosts.power_off("a")
    with ThreadPool(2) as pool:
        pool.starmap(adapt, [(record, "lost")] * 2)
    hosts.wait_for("b/coordinator b/site-1")
    assert notices.codes.count("coordinator_moves") == 1
    assert len(starts(hosts, "b", "coordinator")) == 1
    assert HostWatch(RUN, nodes_of(record)).change() == "outdated"  # for a third one


def test_status_and_stop_use_the_hosts_that_answer(
    hosts: FolderHosts, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    record = launch(hosts, "a,b")
    put_checkpoint(hosts.run_on("b") / "site-1/run/worker-001", 7)
    hosts.hide("a")
    put(hosts.root, {"a/cut": ""})
    assert cli.run(["status", "run", "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert status["phase"] == "no coordinator"
    sites = [(site["state"], site["saved_round"]) for site in status["sites"]]
    assert sites == [("unreachable", None), ("running", 7)]

    monkeypatch.setattr(ending, "_write_results", lambda *_, **__: None)
    assert cli.run(["stop", "run"]) == 0
    assert (RUN / "worker-001/round-000007/state.json").exists()
    with pytest.raises(Interrupted):
        adapt(record, "lost")
    assert hosts.running() == {"a/coordinator", "a/site-0"}

    hosts.show("a")
    assert resume() == 0
    hosts.wait_for("a/coordinator a/site-0 b/site-1")


def test_hosts_keep_their_sites_under_new_addresses(hosts: FolderHosts) -> None:
    launch(hosts, "a,b,c")
    for name in "abc":
        hosts.power_off(name)
        hosts.show(name)
    for old, new in (("a", "gone"), ("c", "a"), ("b", "e")):
        (hosts.root / old).rename(hosts.root / new)
    assert resume("--hosts=d") == 2  # which would begin the run again
    assert resume("--hosts=a,e") == 0
    hosts.wait_for("a/coordinator a/site-2 e/site-1")


def test_a_new_host_takes_the_site_of_a_lost_one_while_the_run_trains(hosts: FolderHosts) -> None:
    launch(hosts, "a,b")
    assert resume("--hosts=a,c") == 2
    hosts.power_off("b")
    assert resume("--hosts=a,c") == 0
    hosts.wait_for("a/coordinator a/site-0 c/site-1")
    assert len(starts(hosts, "a", "coordinator")) == 1


@pytest.mark.parametrize(("names", "others"), [("d", ""), ("d,c,c", "c/site-1 c/site-3")])
def test_new_hosts_need_only_the_bucket(names: str, others: str, hosts: FolderHosts) -> None:
    bucket = f"file://{hosts.root}/bucket"
    launch(hosts, "a,b", f"--bucket={bucket}", "--rate=8Mbit/s")
    hosts.power_off("a")
    hosts.power_off("b")
    assert resume(f"--hosts={names}") == 0
    hosts.wait_for(f"d/coordinator d/site-0 {others}")
    settings = keys.coordinator_file(RUN).settings
    assert settings and settings.workers == 2  # as the bucket's copy of the store demands
    for name in ("coordinator", "site-0"):
        old, new = (read_site_file(hosts.run_on(host) / name / f"{name}.json") for host in "ad")
        assert (new.bucket, new.certificates) == (bucket, old.certificates)
        assert "--rate=8Mbit/s" in starts(hosts, "d", name)[0]


def test_a_runs_folder_has_no_key_and_resumes_without_the_former_ones(
    hosts: FolderHosts,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    launch(hosts, "a,b", f"--bucket=file://{hosts.root}/bucket", "--set=network.deadline=50s")
    assert not [p for p in RUN.rglob("*") if p.is_file() and b"PRIVATE KEY" in p.read_bytes()]
    assert keys.folder_of(RUN).stat().st_mode & 0o777 == 0o700
    assert files_to_copy(Path.cwd(), []) == ["train.py"]
    old = keys.coordinator_file(RUN)

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other laptop"))
    assert resume() == 2
    assert "a resume makes new keys: gossamer stop run" in capsys.readouterr().err
    HostsRecord.update(RUN, {"was_stopped": True})
    assert resume() == 0
    wait_until(lambda: len(starts(hosts, "a", "coordinator")) == 2)
    new = read_site_file(hosts.run_on("a") / "coordinator/coordinator.json")
    assert (new.run, new.settings) == (old.run, old.settings)
    assert new.credentials().owner != old.credentials().owner
    assert f"--take-over={old.credentials().owner}" in starts(hosts, "a", "coordinator")[1]

    place = keys.folder_of(RUN)
    for host in "ab":
        hosts.power_off(host)
        hosts.show(host)
    hosts.wait_for("")
    assert cli.run(["clean"]) == 0
    assert not place.exists()


def test_a_lost_hosts_syncer_restarts_nobody_and_goes_to_its_successor(hosts: FolderHosts) -> None:
    launch(hosts, "a,b,c")
    hosts.power_off("b")
    assert resume("--hosts=a,c,d") == 0
    hosts.wait_for("a/coordinator a/site-0 d/site-1 c/site-2")
    assert len(starts(hosts, "c", "site-2")) == 1
    assert read_site_file(hosts.run_on("d") / "site-1/site-1.json").syncers == (1,)


def test_a_host_that_joins_two_with_spread_syncers_gets_one(hosts: FolderHosts) -> None:
    launch(hosts, "a,b", "--spread-syncers")
    assert resume("--hosts=a,b,c") == 0
    (file,) = hosts.run_on("c").glob("site-*/site-*.json")
    assert read_site_file(file).syncers == (2,)


def test_a_lost_spread_syncer_of_an_older_run_moves_to_the_coordinator(hosts: FolderHosts) -> None:
    def syncers(host: str, name: str) -> tuple[int, ...]:
        return read_site_file(hosts.run_on(host) / name / f"{name}.json").syncers

    launch(hosts, "a,b", "--spread-syncers", "--set=method.syncers=2")
    HostsRecord.update(RUN, {"moves_fragments": False})
    assert (syncers("a", "coordinator"), syncers("b", "site-1")) == ((), (1,))
    hosts.hide("b")  # where the syncer runs on
    assert resume() == 0
    hosts.show("b")
    assert resume() == 0
    hosts.wait_for("a/coordinator a/site-0 b/site-1")
    assert (syncers("a", "coordinator"), syncers("b", "site-1")) == ((1,), ())
    assert starts(hosts, "b", "superseded/site-1")


def test_an_older_run_keeps_its_fixed_shares_if_its_file_is_written_again(
    hosts: FolderHosts,
) -> None:
    spread = ("--spread-syncers", "--set=method.syncers=2")
    launch(hosts, "a,b", *spread)
    HostsRecord.update(RUN, {"moves_fragments": False, "was_stopped": True})
    (keys.folder_of(RUN) / "coordinator.json").unlink()
    assert resume(*spread) == 0
    assert HostsRecord.read(RUN).spread_sites == [0, 1]


def test_a_site_that_has_missed_a_restart_is_ended_before_it_joins(hosts: FolderHosts) -> None:
    launch(hosts, "a,b")
    hosts.hide("b")
    hosts.power_off("a")
    hosts.show("a")
    assert resume() == 0
    hosts.show("b")
    assert resume() == 0
    wait_until(lambda: len(starts(hosts, "b", "site-1")) == 2)


def test_a_runs_end_clears_a_replaced_host_and_names_an_absent_one(
    hosts: FolderHosts, notices: Notices
) -> None:
    launch(hosts, "a,b")
    hosts.hide("b")
    assert resume("--hosts=a,c") == 0
    hosts.show("b")
    put(hosts.run_on("b"), {"site-1/tunnel-key": ""})
    HostsRecord.update(RUN, {"tunnel": True})
    hosts.power_off("a")
    assert cli.run(["stop", "run"]) == 0
    hosts.wait_for("")
    assert not (hosts.run_on("b") / "site-1/tunnel-key").exists()
    assert "key_not_removed" in notices.codes


def test_a_refused_resume_leaves_a_finished_run_finished(hosts: FolderHosts) -> None:
    launch(hosts, "a")
    hosts.close()
    HostsRecord.update(RUN, {"is_fetched": True})
    assert resume("--set=no.such=1") == 2
    assert resume() == 2
    assert len(starts(hosts, "a", "coordinator")) == 1


@pytest.mark.parametrize(("outcome", "code"), [("finished", 3), ("", 0)])
def test_a_program_that_crashes_after_its_run_on_one_host_fails_the_launch(
    outcome: str, code: int, hosts: FolderHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    launch(hosts, "a,b")
    hosts.close()
    put(hosts.run_on("a"), {"coordinator/exit": "0", "site-0/exit": "3"})
    put(hosts.run_on("a"), {"site-0/run/site-0/worker-0.outcome": outcome})
    put(hosts.run_on("b"), {"site-1/exit": "0"})
    written = {}
    monkeypatch.setattr(launch_hosts, "follow", ending.follow)
    monkeypatch.setattr(ending, "_write_results", lambda _, **how: written.update(how))
    assert resume() == code
    assert written["is_finished"]


def test_a_run_leaves_a_full_disk_with_its_coordinators_files(
    hosts: FolderHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    launch(hosts, "a,b")
    hosts.power_off("a")
    hosts.show("a")
    call_host = Node.call_host

    def with_full_disk(each: Node, function: object, *arguments: object) -> object:
        if function is holdings.is_disk_full:
            return each.host == "a"
        return call_host(each, function, *arguments)

    monkeypatch.setattr(Node, "call_host", with_full_disk)
    assert resume() == 0
    hosts.wait_for("b/coordinator b/site-1")
    assert "--name=a" in starts(hosts, "b", "coordinator")[0]


@pytest.mark.parametrize(
    ("failure", "is_finished"), [(not_delivered("No space left"), True), ("lost data", False)]
)
def test_a_model_that_was_not_delivered_comes_from_a_site(
    failure: str, is_finished: bool, hosts: FolderHosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    launch(hosts, "a")
    hosts.close()
    left = {"coordinator/exit": "3", "site-0/exit": "0"}
    left["coordinator/run/coordinator/coordinator.outcome"] = f"\nspoilt {failure}\n"
    put_checkpoint(hosts.run_on("a") / "coordinator/run/delivered/worker-000", 9)
    left["site-0/run/worker-000/summary.json"] = '{"rounds_completed": 9}'
    left["site-0/run/worker-000/model/model.safetensors"] = "weights"
    put(hosts.run_on("a"), left)
    written = {}
    monkeypatch.setattr(ending, "_write_results", lambda _, **how: written.update(how))
    assert cli.run(["stop", "run"]) == 0
    assert (RUN / "worker-000/model/model.safetensors").read_text() == "weights"
    assert written["is_finished"] == is_finished


@pytest.mark.parametrize("has_old_copy", [False, True])
def test_a_finished_run_without_its_last_figures_says_why_it_has_no_verdict(
    has_old_copy: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    if has_old_copy:
        run = Membership(RunSpec(2, 9, SharedSettings()), "0" * 32, now_s=0.0)
        identity = {"workers": 2, "rounds": 9, "syncers": 0}
        with closing(Store(tmp_path / STORE_FILE)) as store:
            store.save(1, {"identity": identity, "membership": dump(run)})
    HostsRecord(directory=tmp_path, hosts=[], indices=[]).write(tmp_path)
    monkeypatch.setattr(ending, "export_model", lambda _, out, **__: out.mkdir())
    ending._write_results(tmp_path, is_finished=True, has_files=False)
    assert "no verdict" in capsys.readouterr().err
    assert json.loads((tmp_path / "summary.json").read_text())["goodput"] is None


@pytest.mark.usefixtures("hosts")
def test_launches_with_different_homes_on_one_machine_get_different_ports() -> None:
    record = HostsRecord(directory=Path(), hosts=[])
    with closing(Node(record, "a", None)) as one, closing(Node(record, "b", None)) as other:
        one.connect()
        other.connect()
        reserved = [each.call_host(ports.reserve, ports.DEFAULT_PORTS) for each in (one, other)]
    assert reserved[0] != reserved[1]


@pytest.mark.usefixtures("hosts")
def test_a_coordinator_that_starts_again_reserves_its_port(monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = ports.any_free(1)
    record = HostsRecord(directory=Path(), hosts=parse_hosts("a"), indices=[0], port=port)
    with closing(Node(record, "a", None)) as first:
        first.connect()
        monkeypatch.setattr(first, "call", lambda *_: 0)  # no process begins
        first.start()
        assert ports.reserve([port]) is None


@pytest.mark.usefixtures("warm_python")
def test_a_run_finishes_without_its_first_host(tmp_path: Path) -> None:
    if reason := missing():
        pytest.skip(reason)
    with ssh_hosts(tmp_path) as hosts:
        hosts.rent(Path(sys.executable).parent)
        launcher = lost_hosts.launch(hosts, NAMES, f"--set=network.deadline={SHORT_DEADLINE_S}s")
        lost_hosts.train_until(hosts, launcher, lost_hosts.EXAMPLES // 2)
        hosts.power_off("gpu1")
        output = launcher.output()
        assert "moving the coordinator" in output
        assert lost_hosts.examples_in(hosts.work / "run/model") == lost_hosts.EXAMPLES
        assert f"key may still be on {lost_hosts.address_of(hosts, 'gpu1')};" in output
        assert "the run begins again" not in output
        for misleading in ("without a question", "is retired", "holds run", "is gone"):
            assert misleading not in output
        verdict = json.loads((hosts.work / "run/summary.json").read_text())["verdict"]
        assert verdict["alone_s"] > 0.1 * lost_hosts.EXAMPLES  # all but first steps sleep 0.15 s
        assert verdict["is_whole"] and verdict["time_s"] > 2 * SHORT_DEADLINE_S
        assert "sent since the move" in (hosts.work / "run/report.html").read_text()
        assert lost_hosts.loss_of(hosts.work / "run/model") < 2
        assert [bool(lost_hosts.keys_on(hosts, name)) for name in NAMES] == [True, False, False]
        hosts.boot("gpu1")
        hosts.gossamer("clean").output()
        assert not lost_hosts.keys_on(hosts, "gpu1")
        hosts.wait_until_idle()
