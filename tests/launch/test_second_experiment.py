"""A changed program, and `--new-run`, with the site files of an earlier run."""

import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from gossamer.launch.processes import supervisor
from gossamer.launch.sites import places, site_session
from gossamer.launch.sites.later_runs import run_folder, stamp_after, stamp_in
from gossamer.launch.sites.site_file import read_site_file
from gossamer.recipe.loading import shipped_recipes
from gossamer.report.drawing.page import Page
from gossamer.report.reading.history import read_runs
from harnesses.command_line import folder, gossamer
from harnesses.machines import Machines
from harnesses.tiers import scheduled

__all__ = ["folder", "gossamer"]

PROGRAM = """
import sys, time, torch, gossamer as gm
from goal import GOAL
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
run = gm.join(model=model, optimizer=optimizer)
for step in run.steps(int(sys.argv[1])):
    optimizer.zero_grad()
    (model.weight - GOAL).pow(2).sum().backward()
    optimizer.step()
    print(f"goal {GOAL} in round {run.rounds_completed}.")
    time.sleep(0.02)
    run.step(1.0, num_samples=1)
"""
COORDINATOR, SITE = "run/coordinator.json", "run/site-0.json"
RUN = "--method=local_sgd:inner_steps=4", "--out=run"


@pytest.fixture
def machines(folder: Path, warm_python: None) -> Iterator[Machines]:
    (folder / "train.py").write_text(PROGRAM)
    set_goal(1)
    with ExitStack() as stack:
        yield Machines(stack)


def set_goal(goal: int) -> None:
    Path("goal.py").write_text(f"GOAL = {goal}")


def contents(*folders: Path) -> dict[Path, bytes]:
    return {p: p.read_bytes() for top in folders for p in top.rglob("*") if p.is_file()}


def test_later_runs_are_found_from_any_of_their_folders(tmp_path: Path) -> None:
    stamp = stamp_after("29991231-235959")  # by a wrong clock
    assert stamp == "30000101-000000"
    (later := tmp_path / f"ab-{stamp}").mkdir()
    (tmp_path / "ab-notes").mkdir()
    for out in tmp_path, tmp_path / "ab", later:
        assert run_folder(out, "ab", stamp_in(out, "ab")) == later


def test_the_sites_keep_their_files_for_another_method(gossamer: Any, folder: Path) -> None:
    gossamer("prepare", *RUN, "--workers=2", "--coordinator=127.0.0.1:1")
    other = "prepare", "--out=run", "--method=recommended"
    assert "--new-run" in gossamer(*other).error_line
    steps = gossamer(*other, "--new-run").out
    assert "coordinator.json --new-run" in steps and "site-" not in steps
    assert read_site_file(Path(COORDINATOR)).syncers == (0,)


@pytest.mark.standard
@pytest.mark.processes
def test_an_edited_recipe_needs_a_new_run(
    gossamer: Any, machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    task, recipe = shipped_recipes()["cluster"].read_text().partition("[method]")[0], Path("a.toml")
    recipe.write_text(f'{task}[method]\nname = "local_sgd"\ninner_steps = 2')
    sizes = "--workers=1", "--rounds=1"
    gossamer("prepare", recipe, "--out=run", *sizes, "--coordinator", machines.address)
    machines.start(COORDINATOR, "--new-run")
    machines.start(SITE, recipe.name)
    machines.end(SITE, 0)
    machines.end(COORDINATOR, 0)
    monkeypatch.setattr(site_session, "ASK_S", 0.05)
    monkeypatch.setattr(supervisor, "KILLED_S", 0.05)
    assert gossamer("start", SITE, recipe).code == 0
    recipe.write_text(f'{task}[method]\nname = "decoupled_diloco"')
    refused = gossamer("start", SITE, recipe)
    assert refused.code == 2 and "changed: a.toml" in refused.err
    assert "gossamer prepare" in gossamer("start", COORDINATOR, "--new-run").error_line
    assert "site-" not in gossamer("prepare", "--out=run", "--new-run").out
    assert read_site_file(Path(COORDINATOR)).syncers == (0,)


@pytest.mark.extended
@pytest.mark.processes
def test_a_program_that_writes_its_argument_may_start_again(
    gossamer: Any, machines: Machines
) -> None:
    writes = "import sys; print('began', file=open(sys.argv[3], 'a'))"
    Path("train.py").write_text(f"{writes}{PROGRAM}{writes}")
    gossamer("prepare", "--out=run", "--workers=1", "--coordinator", machines.address)
    for _ in range(2):
        machines.start(COORDINATOR)
        machines.await_line(COORDINATOR, "coordinator at")
        machines.start(SITE, "--", sys.executable, "train.py", "10", "--csv", "losses.csv")
        assert "error" not in machines.end(SITE, 0) + machines.end(COORDINATOR, 0)
    assert Path("losses.csv").read_text().count("began") == 4


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize(("workers", "site"), [("1", SITE), *scheduled(("1:1", "run/site.json"))])
def test_a_finished_run_is_followed_by_another(
    gossamer: Any,
    machines: Machines,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    *,
    workers: str,
    site: str,
) -> None:
    def exported(source: object) -> float:
        shutil.rmtree("model", ignore_errors=True)
        assert gossamer("export", source, "--out=model").code == 0
        return round(load_file("model/model.safetensors")["weight"].item(), 3)

    bucket = Path("bucket").absolute()
    run = f"--workers={workers}", f"--bucket={bucket.as_uri()}"
    gossamer("prepare", *RUN, *run, "--coordinator", machines.address)
    command = site, "--out=disk", "--", sys.executable, "train.py", "10"
    assert "coordinator.json" in gossamer("start", "--new-run", *command).error_line
    for goal, code in (1, 0), (22, 2):
        set_goal(goal)
        machines.start(COORDINATOR)
        machines.await_line(COORDINATOR, "coordinator at")
        machines.start(*command)
        log = machines.end(site, code)
        machines.end(COORDINATOR, 0)
    assert "goal.py" in log and "--new-run" in log and "Traceback" not in log

    monkeypatch.setattr(site_session, "ASK_S", 0.05)
    monkeypatch.setattr(supervisor, "KILLED_S", 0.05)
    monkeypatch.setattr(places, "ENDED_S", 0)
    for goal, code in (1, 0), (22, 2):  # without a coordinator
        set_goal(goal)
        assert gossamer("start", *command).code == code
        assert gossamer("start", site, "--out=empty", *command[2:]).code == code

    (first,) = Path("runs").iterdir()
    before = contents(first, bucket, Path("disk/worker-000"))
    machines.start(*command)
    machines.start(COORDINATOR, "--new-run")
    assert "goal 22 in round 0." in machines.end(site, 0)
    assert "trained: 10 of 10 planned" in machines.end(COORDINATOR, 0)
    assert before.items() <= contents(first, bucket, Path("disk")).items()
    (second,) = set(Path("runs").iterdir()) - {first}
    assert '"trained": 10' in (second / "summary.json").read_text()
    assert [exported(source) for source in ("disk", bucket.as_uri(), site)] == [1, 1, 22]
    assert sum("is the first run in" in message for message in caplog.messages) == 2
    assert gossamer("status", first, "--json").json["name"] == first.name

    for source in Path("disk", second.name), second:
        records, histories = read_runs([source])
        assert [point.step for point in records[0].points("train_loss")] == [4, 8, 10]
    page = Page("", records, histories=histories).news()
    assert second.name in page and "train.py 10" in page and "loss-steps" in page

    for disk in "runs", "disk":  # only the bucket knows the second run
        shutil.rmtree(disk)
    assert exported(COORDINATOR) == 22 and second.name in gossamer("status", site).out
    assert gossamer("start", "--json", *command).json["run"] == second.name


@pytest.mark.extended
@pytest.mark.processes
def test_sites_leave_an_unfinished_run_and_a_restart_begins_no_third(
    gossamer: Any, machines: Machines
) -> None:
    def restart(number: int) -> str:
        machines.processes[COORDINATOR].send_signal(number)
        machines.end(COORDINATOR, 130)
        machines.start(COORDINATOR, "--new-run")
        machines.await_line(COORDINATOR, "coordinator at")
        return str(gossamer("status", SITE, "--json").json["name"])

    gossamer("prepare", *RUN, "--workers=1", "--coordinator", machines.address)
    command = SITE, "--out=disk", "--", sys.executable, "train.py", "1000000"
    machines.start(COORDINATOR)
    machines.start(*command)
    machines.await_line(SITE, "goal 1 in round 2.")
    assert "running already" in gossamer("start", COORDINATOR, "--new-run").error_line
    set_goal(22)
    second = restart(signal.SIGTERM)
    machines.await_line(SITE, "goal 22 in round 0.")
    machines.await_line(SITE, "goal 22 in round 2.")
    assert Path("disk", second, "worker-000").is_dir()
    machines.processes[SITE].terminate()
    machines.end(SITE, 130)

    assert restart(signal.SIGTERM) == second
    set_goal(333)
    assert "only with the same program" in gossamer("start", *command).error_line
    assert restart(signal.SIGINT) > second
