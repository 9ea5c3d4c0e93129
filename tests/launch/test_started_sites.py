"""`gossamer start` between real processes: restarts, stops, resumes and exit codes."""

import re
import shutil
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from safetensors.torch import load_file

from gossamer.cluster.outcome import Outcome
from gossamer.core.files.checkpoint_folders import complete
from gossamer.launch.processes.programs import Program
from gossamer.launch.sites import site_session
from gossamer.launch.sites.site_file import read_site_file
from gossamer.notices import notify
from harnesses.command_line import folder, gossamer
from harnesses.machines import Machines
from harnesses.polling import wait_for, wait_until

__all__ = ["folder", "gossamer"]
pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("warm_python")]

PROGRAM = """
import os, sys, time, torch, gossamer as gm
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with gm.join(model=model, optimizer=optimizer, state_on=sys.argv[1]) as run:
    print("resumes" if run.rounds_completed else "begins", flush=True)
    while not run.over:
        if run.rounds_completed == 2 and os.path.exists("crash"):
            os.remove("crash")
            raise RuntimeError("a bad batch")
        time.sleep(0.02)
        run.step(1.0, num_samples=1)
"""
COORDINATOR, SITE = "run/coordinator.json", "run/site-0.json"


def program(state_on: str = "host") -> tuple[str, ...]:
    """Return a command that hides the program's exit code, as torchrun does."""
    return "--", "sh", "-c", f'"$0" train.py {state_on} || exit 1', sys.executable


@pytest.fixture
def machines(folder: Path) -> Iterator[Machines]:
    (folder / "train.py").write_text(PROGRAM)
    with ExitStack() as stack:
        yield Machines(stack)


@pytest.mark.extended
def test_only_a_crash_is_restarted(gossamer: Any, machines: Machines) -> None:
    run = ("--method=diloco:inner_steps=2", "--workers=1", "--rounds=100000")
    for out in "run", "other":
        gossamer("prepare", *run, "--coordinator", machines.address, "--out", out)
    machines.start(COORDINATOR)
    Path("crash").touch()
    machines.start(SITE, *program())
    machines.await_line(SITE, "resumes")
    assert gossamer("drain", SITE, "0").code == 0
    assert machines.end(SITE, 130).count("has died") == 1
    machines.end(COORDINATOR, 130)  # with its last worker
    machines.start(COORDINATOR)

    (out,) = Path("runs").iterdir()
    assert not list(out.glob("site-0/certs/*"))
    for words, code, fact in (
        ((SITE, *program("nowhere")), 2, "state_on"),
        ((SITE, "--", "true"), 3, "gm.join"),
        ((SITE, "--restarts=0", "--", "false"), 3, "is not restarted"),
        (("other/site-0.json", *program()), 2, "of another"),
        (("other/site-0.json", "--out", out, *program()), 2, out.name),
    ):
        outcome = gossamer("start", *words)
        assert outcome.code == code and fact in outcome.error_line
        assert "started again" not in outcome.err

    assert "other/site-0.json is of" in gossamer("status", "other/site-0.json").error_line
    assert "of another" not in gossamer("stop", SITE).error_line
    Path("lost.json").write_bytes(Path(SITE).read_bytes())
    gossamer("prepare", "--out=run", "--revoke=0")
    machines.await_line(COORDINATOR, "revoked")
    assert "lost.json was revoked" in gossamer("start", "lost.json", *program()).error_line
    changed = "--", sys.executable, "train.py", "host"
    assert "--resume" in gossamer("start", SITE, *changed).error_line
    machines.start(SITE, "--resume", *changed)
    machines.await_line(SITE, "resumes")
    machines.processes[SITE].terminate()
    log = machines.end(SITE, 130)
    assert "has died" not in log
    assert gossamer("stop", COORDINATOR).code == 0
    assert "has died" not in machines.end(COORDINATOR, 130)


@pytest.mark.extended
def test_a_recipe_with_a_syncer_finishes_and_trains_on(
    gossamer: Any, machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = ("recipe.toml", "--set=method.name=decoupled_diloco", "--workers=1", "--out=run")
    for rounds in 2, 3:
        gossamer("prepare", *run, f"--rounds={rounds}", "--coordinator", machines.address)
        machines.start(COORDINATOR)
        machines.await_line(COORDINATOR, "coordinator at")
        machines.start(SITE, "recipe.toml", "--listen=0.0.0.0:0")
        log = machines.end(SITE, 0)
        assert "cannot connect" not in log and f"round {rounds} done" in log
        assert ("resumes after round 2" in log) == (rounds != 2)
        assert "overrides the recipe: method.name=decoupled_diloco" in log
        assert "syncer 0 is done" not in machines.end(COORDINATOR, 0)
    assert "syncer 0 is done" in next(Path().rglob("syncer-0.log")).read_text()
    monkeypatch.setattr(site_session, "ASK_S", 0.1)
    again = gossamer("start", SITE, "recipe.toml", "--json").json
    assert again["outcome"] == "finished"
    assert gossamer("export", again["folder"], "--json").json["round"] == 3


@pytest.mark.extended
@pytest.mark.parametrize(
    ("run", "work", "change"),
    [
        (
            "recipe.toml --set=method.name=decoupled_diloco",
            ("recipe.toml",),
            "--set=train.learning_rate=0.0123",
        ),
        pytest.param(
            "--method=diloco:inner_steps=2",
            program(),
            "--method=diloco:inner_steps=3",
            marks=pytest.mark.scheduled,
        ),
    ],
)
def test_a_rollback_and_new_settings_are_one_command_each(
    gossamer: Any, machines: Machines, run: str, work: tuple[str, ...], change: str
) -> None:
    kept = "--workers=1 --rounds=100000 --set=cluster.milestone_every=2 --set=cluster.restarts=0"
    gossamer("prepare", *f"{run} {kept} --out=run".split(), "--coordinator", machines.address)
    site = str(Path(SITE).rename("first-copy.json"))
    machines.start(COORDINATOR)
    machines.start(site, "--out=out", *work)
    own, process = Path("out/worker-000"), machines.processes[site]
    wait_until(lambda: 6 in complete(own), running=[process])
    wait_until(lambda: gossamer("rollback", COORDINATOR, "--to=2").code == 0, running=[process])
    machines.await_line(site, "resumes after round 2,")
    assert gossamer("prepare", "--out=run", change).code == 0
    changed = re.compile(f'"changes":.*{change.rpartition("=")[2]}]')
    wait_for(own / "metrics.jsonl", changed.search, process)
    reached = max(complete(own))
    wait_until(lambda: max(complete(own)) > reached, running=[process])
    assert list(own.glob("abandoned-generation-*"))
    gossamer("stop", COORDINATOR)
    log = machines.end(site, 130)
    assert f"round {max(complete(own))} is on disk" in log
    assert "has died" not in log + machines.end(COORDINATOR, 130)


@pytest.mark.extended
def test_a_site_that_has_missed_a_rollback_exports_no_discarded_model(
    gossamer: Any, machines: Machines
) -> None:
    run = "--method=diloco:inner_steps=2 --workers=1 --rounds=100000"
    words = f"{run} --set=cluster.milestone_every=2 --out=run".split()
    gossamer("prepare", *words, "--coordinator", machines.address)
    Path("far").mkdir()  # no folder above the site's has the coordinator's store
    machines.start(COORDINATOR, "--out=far/home")
    machines.start(SITE, "--out=out", *program())
    wait_until(lambda: 6 in complete(Path("out/worker-000")), running=[machines.processes[SITE]])
    gossamer("stop", COORDINATOR)
    machines.end(SITE, 130)
    machines.end(COORDINATOR, 130)
    assert gossamer("rollback", COORDINATOR, "--to=2").code == 0
    assert "a rollback that this site has missed" in gossamer("export", "out", "--out=a").err
    machines.start(COORDINATOR, "--out=far/home")
    wait_until(lambda: gossamer("status", SITE).code == 0)
    for index, source in enumerate(("out", SITE)):
        Path("out/fetched.rollbacks.json").unlink(missing_ok=True)
        assert gossamer("export", source, f"--out=b{index}", "--json").json["round"] == 2


@pytest.mark.extended
def test_a_spare_continues_a_killed_machines_work(gossamer: Any, machines: Machines) -> None:
    run = ("--method=diloco:inner_steps=2", "--workers=1:1", "--rounds=100000", "--out=run")
    gossamer("prepare", *run, "--coordinator", machines.address)
    machines.start(COORDINATOR)
    Path("crash").touch()  # after which there is a checkpoint
    for copy, line in ("a.json", "resumes"), ("b.json", "as a spare"):
        Path(copy).write_bytes(Path("run/site.json").read_bytes())
        machines.start(copy, *program())
        machines.await_line(copy, line)
    assert "spare machines: 1" in gossamer("status", "run/site.json").out
    machines.processes["a.json"].kill()
    machines.await_line("b.json", "resumes")
    machines.start("a.json", *program())
    machines.await_line("a.json", "as a spare")
    assert gossamer("stop", "run/site.json").code == 0
    assert "starting worker" not in machines.end("a.json", 130)
    assert "is site 0" in machines.end("b.json", 130)


def prepare(gossamer: Any, address: str) -> None:
    gossamer("prepare", "recipe.toml", "--workers=1", "--out=run", "--coordinator", address)


def finished_site(gossamer: Any, machines: Machines, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return what a site says that has finished before, and whose coordinator is away."""
    prepare(gossamer, machines.address)
    monkeypatch.setattr(site_session, "ASK_S", 0.01)
    monkeypatch.setattr(site_session, "read_run_end", lambda _: Outcome("finished"))
    outcome = gossamer("start", SITE, "recipe.toml", "--out=out")
    assert outcome.code == 0
    return str(outcome.err)


@pytest.mark.extended
def test_a_finished_site_says_what_it_could_not_check(
    gossamer: Any, machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = finished_site(gossamer, machines, monkeypatch).splitlines()
    assert any(machines.address in line and "rollback" in line for line in lines)


@pytest.mark.extended
def test_the_printed_export_avoids_earlier_ones(
    gossamer: Any, machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    for earlier in "export", "export-2":
        Path("out", earlier, "model").mkdir(parents=True)
    assert "export out --out out/export-3" in finished_site(gossamer, machines, monkeypatch)
    assert "--out" in gossamer("export", "out").error_line


@pytest.mark.usefixtures("folder")
def test_a_refusal_is_printed_once(gossamer: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        prepare(gossamer, f"127.0.0.1:{taken.getsockname()[1]}")
        outcome = gossamer("start", COORDINATOR)
    assert "cannot listen" in outcome.error_line and "cannot listen" not in outcome.out


@pytest.mark.parametrize("verbose", [False, True])
def test_a_sites_details_go_to_its_log_unless_verbose(
    gossamer: Any, machines: Machines, monkeypatch: pytest.MonkeyPatch, *, verbose: bool
) -> None:
    async def run(_: object) -> Outcome:
        notify("routine", "a routine line", severity="detail")
        return Outcome("finished")

    prepare(gossamer, machines.address)
    monkeypatch.setattr(site_session.SiteSession, "run", run)
    outcome = gossamer("start", SITE, "recipe.toml", *["--verbose"] * verbose)
    logged = "".join(log.read_text() for log in Path().rglob("start.log"))
    assert outcome.code == 0
    assert ("a routine line" in outcome.err, "a routine line" in logged) == (verbose, not verbose)


def test_a_late_site_says_so_once_and_loses_no_other_line(
    gossamer: Any, machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare(gossamer, machines.address)
    script = "echo late too late >$GOSSAMER_OUTCOME; echo error: else; echo error: too late; exit 3"
    monkeypatch.setattr(Program, "command", lambda *_: ["sh", "-c", script])
    monkeypatch.setattr(
        site_session.SiteSession,
        "_status",
        AsyncMock(return_value=Mock(prepared=None, workers=[], events=[])),
    )
    outcome = gossamer("start", SITE, "recipe.toml")
    assert (outcome.code, outcome.out, outcome.err.count("too late")) == (0, "error: else\n", 1)


@pytest.mark.parametrize("request_", ["stop", "drain"])
def test_a_site_that_is_still_loading_ends_at_a_stop_or_drain(
    gossamer: Any, machines: Machines, monkeypatch: pytest.MonkeyPatch, request_: str
) -> None:
    prepare(gossamer, machines.address)
    monkeypatch.setattr(Program, "command", lambda *_: ["sleep", "60"])
    monkeypatch.setattr(site_session, "LOOK_S", 0.01)
    monkeypatch.setattr(site_session, "LINGER_S", 0.01)
    file = read_site_file(Path(SITE))
    prepared = site_session.prepared_of(file)
    fields = {"worker": file.worker, "is_drained": True}
    calm = Mock(prepared=prepared, workers=[], events=[Mock(fields=fields, age_s=1e6)])
    asked = Mock(prepared=prepared, workers=[], events=[Mock(fields=fields, age_s=0.0)])
    if request_ == "stop":
        asked.prepared, asked.events = prepared.model_copy(update={"stop": "stop"}), []
    looks = AsyncMock(side_effect=[calm, calm, calm, asked])
    monkeypatch.setattr(site_session.SiteSession, "_status_if_there", looks)
    outcome = gossamer("start", SITE, "recipe.toml")
    assert outcome.code == 130 and "was stopped" in outcome.err
    assert looks.await_count == 4  # a drain before this start does not count


RISING = """
import time, torch, gossamer as gm
model = torch.nn.ParameterList(torch.zeros(8) for _ in range(2))
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with gm.join(model=model, optimizer=optimizer) as run:
    while not run.over:
        optimizer.zero_grad()
        (-sum(map(torch.sum, model))).backward()
        optimizer.step()
        time.sleep(0.03)
        run.step(1.0, num_samples=1)
"""


@pytest.mark.extended
def test_sites_come_and_go_with_the_syncers_that_they_have_by_default(
    gossamer: Any, machines: Machines
) -> None:
    own_method = 'gm.join(method=gm.build_method("recommended", {}), '
    Path("train.py").write_text(RISING.replace("gm.join(", own_method))
    run = ("--workers=3", "--rounds=999", "--out=run")
    gossamer("prepare", *run, "--coordinator=first.invalid:1")
    gossamer("prepare", "--out=run", "--coordinator", machines.address, "--add-site")
    sites = [f"run/site-{number}.json" for number in (0, 1, 2, 4)]
    words = ("--out=out", "--rate=1Gbit/s", "--", sys.executable, "train.py")
    machines.start(COORDINATOR)
    for site in sites[:3]:
        machines.start(site, *words)
    machines.await_line(COORDINATOR, "its syncer included")
    machines.start(sites[3], *words)
    machines.await_line(COORDINATOR, "worker 9 takes part")
    for number in (1, 4):
        assert gossamer("drain", COORDINATOR, str(number)).code == 0
    for site in sites[1::2]:
        assert "not merged" not in machines.end(site, 130)
    gossamer("stop", COORDINATOR)
    for file in (*sites[::2], COORDINATOR):
        machines.end(file, 130)

    rounds = max(complete(Path("out/worker-000")))
    assert gossamer("export", "out", "--out=model").code == 0
    for tensor in load_file("model/model.safetensors").values():  # each step has added 1 or more
        assert tensor.min() > 0.8 * 30 * (rounds - 1)  # the other site may lack the last one


@pytest.mark.extended
@pytest.mark.parametrize("method", ["diloco", "recommended"])
def test_a_resume_does_not_wait_for_a_checkpoint_that_no_site_has(
    gossamer: Any, machines: Machines, method: str
) -> None:
    run = f"--method={method}:inner_steps=2 --workers=1 --rounds=100000 --out=run"
    kept = "--set=cluster.milestone_every=2 --set=cluster.retire_after=2s"
    gossamer("prepare", *f"{run} {kept}".split(), "--coordinator", machines.address)
    own = Path("out/worker-000")

    def start_without(is_lost: Callable[[int], bool]) -> None:
        for syncer in Path("home").glob("syncer-*"):
            shutil.rmtree(syncer)
        for number, path in complete(own).items():
            if is_lost(number):
                shutil.rmtree(path)
        machines.start(COORDINATOR, "--out=home")
        machines.start(SITE, "--out=out", *program())

    def stop_after(rounds: int) -> str:
        wait_until(lambda: rounds in complete(own), running=[machines.processes[SITE]])
        gossamer("stop", COORDINATOR)
        return machines.end(SITE, 130) + machines.end(COORDINATOR, 130)

    start_without(lambda _: False)
    stop_after(12)
    start_without(lambda number: number > 2)
    log = stop_after(4)
    assert "resumes after round 2," in log and "goes on from round 2" in log
    start_without(lambda _: True)
    for file in SITE, COORDINATOR:
        log = machines.end(file, 3)
        assert "none of its sites has a checkpoint" in log.splitlines()[-1], log
        assert "has died" not in log and "Traceback" not in log
