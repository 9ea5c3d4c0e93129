"""What the user of `launch --hosts` reads: names of hosts, whole words, and the run's bill."""

import io
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossamer.cluster.progress_lines import troubles_to_show
from gossamer.launch.ssh.connection.login import Login
from gossamer.launch.ssh.console import with_host_names
from gossamer.launch.ssh.host_list import parse_hosts
from gossamer.launch.ssh.starting import growth
from gossamer.printing import folded
from gossamer.report import bill
from gossamer.report.event_lines import job_line
from gossamer.runtime.membership.protocol import Trouble
from harnesses.notices import Notices


def test_workers_are_called_by_their_hosts() -> None:
    line = "worker 1 (b) is lost; waiting for workers 0, 1 (set x), worker 12 and syncer 0 (a)"
    named = "b is lost; waiting for a, b (set x), worker 12 and syncer 0 (a)"
    assert with_host_names(line, {0: "a", 1: "b"}) == named


def test_both_workers_of_a_pair_are_called_by_their_hosts() -> None:
    line = "workers 0 and 1 have the same losses; worker 0 and 1 syncer wait"
    named = "a and b have the same losses; a and 1 syncer wait"
    assert with_host_names(line, {0: "a", 1: "b"}) == named


def test_only_a_terminal_gets_broken_lines_and_commands_stay_whole(monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "100")
    terminal = SimpleNamespace(isatty=lambda: True)
    command = "gossamer launch --resume runs/my-run"
    text = f"{'word ' * 32}continue with: {command}"
    lines = folded(text, terminal, "a | ").splitlines()
    assert max(map(len, lines)) <= 100 and lines[-1].endswith(command)
    assert " ".join(line.removeprefix("a | ").strip() for line in lines) == text
    assert folded(text, io.StringIO()) == text
    assert folded(f"\r{text}", terminal) == f"\r{text}"


def test_a_loss_is_news_and_the_steps_of_a_move_are_not() -> None:
    def line(kind: str, **fields: object) -> str | None:
        return job_line(kind, {"worker": 0, "reason": "x", **fields}, str, is_of_syncer=False)

    assert line("lost", cause="crashed") == "0 is lost: x"
    assert line("lost", cause="replaced") == "0 has started again"
    assert line("retired") == "0 is retired: x"
    assert not any([line("retired", is_drained=True), line("lost", cause="stopped")])


def test_an_absent_host_gets_one_reminder_that_stays_true_while_it_loads() -> None:
    processes = [("worker", "a"), ("worker", "b"), ("syncer", "a"), ("syncer", "b")]
    rows = [
        SimpleNamespace(worker=peer, role=role, name=name, phase="lost" if peer else "running")
        for peer, (role, name) in enumerate(processes)
    ]
    lost = [
        Trouble(kind="lost", text=f"{peer} is lost", age_s=9, worker=peer) for peer in (1, 2, 3)
    ]
    shown = troubles_to_show(SimpleNamespace(workers=rows, troubles=lost, owners=()))
    assert [trouble.text for trouble in shown] == ["training without worker 1", "2 is lost"]


def test_only_a_refused_login_is_blamed_on_the_login() -> None:
    login = SimpleNamespace(_host="a")
    dead = str(Login._failure(login, 255, ["ssh: connect to host a port 22: No route to host"]))
    assert "may be down" in dead and "log in" not in dead
    assert "must log in" in str(Login._failure(login, 255, ["Permission denied (publickey)."]))


@pytest.mark.parametrize(("is_late", "code"), [(True, "host_too_late"), (False, "host_joins")])
def test_a_new_host_hears_before_its_setup_whether_it_can_join(
    is_late: bool, code: str, notices: Notices
) -> None:
    status = {"phase": "running", "round": 3, "num_rounds": 5, "is_too_late_to_join": is_late}
    first = SimpleNamespace(call=lambda *_: status)
    assert growth._comes_in_time(first, *parse_hosts("new")) != is_late
    assert notices.codes == [code]


def test_the_bill_has_setups_and_moves_but_no_time_after_an_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def at(now_s: float, phase: bill.Phase, sites: int, ago_s: float = 0) -> None:
        monkeypatch.setattr(bill, "time", SimpleNamespace(time=lambda: now_s))
        bill.enter(tmp_path, phase, sites, ago_s)

    at(0, "running", 3)  # a run of an earlier release
    at(5, "ended", 0)
    assert bill.read(tmp_path) is None
    bill.begin(tmp_path, 3, began_s=0)
    at(10, "running", 3)
    at(900, "ended", 0, ago_s=790)  # the launcher was away
    assert bill.read(tmp_path)[:2] == ((110, 330, 3), None)
    at(1000, "setup", 3)  # which is refused
    at(2000, "setup", 3)
    at(2005, "running", 3)
    at(2055, "moving", 2)
    at(2075, "running", 2)
    at(2105, "ended", 0)
    with_moves = (200, 3 * 150 + 2 * 50, 3)
    assert bill.read(tmp_path)[:2] == ((215, 3 * 165 + 2 * 50, 3), with_moves)
    bill.add_download(tmp_path, sites=2, time_s=30, num_bytes=1000)
    assert bill.read(tmp_path) == ((245, 3 * 165 + 2 * 80, 3), with_moves, 30, 1000)
