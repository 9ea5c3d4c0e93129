"""Commands that look after a run which goes on: `gossamer status`, `watch`, `stop` and `drain`."""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
import torch

import gossamer as gm
from gossamer import cli
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.site_name import site_name
from gossamer.errors import Interrupted
from gossamer.runtime.membership.stops import LONG_ROUND_S
from harnesses import launching
from harnesses.joining import coordinator
from harnesses.polling import wait_until
from harnesses.processes import PATIENCE_S, Cluster
from harnesses.tiers import scheduled

RUN: dict[str, Any] = {
    "method": "diloco",
    "hyperparameters": {"inner_steps": 4},
    "workers": 3,
    "rounds": 100_000,
    "step_time_s": 0.03,
    "deadline_s": 60.0,
    "checkpoint_every": 0,
}

Start = Callable[..., Cluster]

COLD_PYTHON = sys.executable
# On a machine that trains, importing PyTorch takes ten seconds and more.
STATUS_WITHOUT_TORCH = """
import sys
from gossamer import cli
assert cli.run(["status", "run"]) == 0 and "torch" not in sys.modules
"""


@pytest.mark.standard
def test_the_status_of_a_run_is_a_table_for_people_and_json_for_machines(
    cluster: Start, capsys: pytest.CaptureFixture[str]
) -> None:
    name = site_name()
    run = cluster(**RUN)
    run.start_all({2: [("training", 1)]})
    run.workers[2].wait("held")
    run.workers[2].kill()
    run.coordinator.wait("lost", worker=2)
    assert cli.run(["status", run.address, "--json"]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert answer["phase"] == "running" and len(answer["workers"]) == 3
    (lost,) = [event for event in answer["events"] if event["kind"] == "lost"]
    assert lost["fields"]["worker"] == 2 and lost["age_s"] < 60
    assert cli.run(["status", str(run.folder)]) == 0  # where the store is
    told = capsys.readouterr().out
    assert f"run {answer['run_id'][:8]} (degraded): round" in told
    assert told.splitlines()[1].startswith(f"worker 2 ({name}) is lost, ")
    assert f"{name} worker 2 lost" in " ".join(told.split())
    assert f"worker 2 ({name}) is lost in round" in told and "its process at" in told
    assert cli.run(["drain", run.address, name]) == 2
    assert "workers 0, 1, 2 all have the name" in capsys.readouterr().err
    assert cli.run(["drain", run.address, "other"]) == 2
    assert f"'{name}' (1)" in capsys.readouterr().err


def test_a_worker_in_a_long_round_is_not_shown_as_blocked(
    cluster: Start, capsys: pytest.CaptureFixture[str]
) -> None:
    run = cluster(**{**RUN, "workers": 1, "deadline_s": 1.0})
    run.start_all({0: [("training", 0)]})
    run.workers[0].wait("held")
    utilization, due_s = 0.0, time.monotonic() + PATIENCE_S
    while utilization < 0.5:
        assert time.monotonic() < due_s
        time.sleep(0.1)
        assert cli.run(["status", run.address, "--json"]) == 0
        utilization = json.loads(capsys.readouterr().out)["workers"][0]["utilization"]


def test_what_is_no_run_that_goes_on_is_named(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("gossamer.cli.control.PATIENCE_S", 0.2)
    assert cli.run(["status", str(tmp_path)]) == 2
    assert "no coordinator runs in" in capsys.readouterr().err
    assert cli.run(["status", "127.0.0.1:9"]) == 3
    assert "no coordinator answers at 127.0.0.1:9" in capsys.readouterr().err
    assert "up to 600 s" not in caplog.text


@pytest.mark.standard
@pytest.mark.parametrize(
    ("method", "workers"), [("diloco", 2), *scheduled(("diloco", 4), ("LocalM1M2", 4))]
)
def test_a_worker_that_is_drained_costs_the_others_nothing_and_can_come_back(
    cluster: Start, capsys: pytest.CaptureFixture[str], method: str, workers: int
) -> None:
    run = cluster(**{**RUN, "method": method, "workers": workers, "saves": True})
    run.start_all()
    run.workers[0].wait("boundary", round=2)
    assert cli.run(["drain", run.address, "1", "--json"]) == 0
    last = json.loads(capsys.readouterr().out)["round"]
    error = run.workers[1].wait("error")
    assert error["type"] == "Interrupted" and f"after {last} rounds" in error["message"]
    assert WorkerCheckpoints(run.folder / "worker-001").numbers() == (last,)
    assert run.coordinator.wait("lost", worker=1)["cause"] == "drained"
    assert cli.run(["drain", run.address, "1"]) == 0
    assert "worker 1 is not in the run now" in capsys.readouterr().err
    for process in run.others(1):
        done = process.wait("boundary", round=last + 3)
        assert done["failed_transfers"] == 0
        assert not set(done["records"]) & {"failed_exchanges", "left_out", "retries"}
    run.start(1)
    assert run.workers[1].wait("joined")["round"] > last


@pytest.mark.standard
def test_a_run_that_is_stopped_goes_on_from_the_round_that_all_have_done(
    cluster: Start, capsys: pytest.CaptureFixture[str]
) -> None:
    run = cluster(**{**RUN, "saves": True})
    run.start_all()
    run.workers[0].wait("boundary", round=2)
    assert cli.run(["stop", str(run.folder), "--json"]) == 0
    last = json.loads(capsys.readouterr().out)["round"]
    for worker, process in run.workers.items():
        assert process.wait("error")["type"] == "Interrupted"
        assert WorkerCheckpoints(run.folder / f"worker-{worker:03d}").numbers() == (last,)
    digests = {p.wait("boundary", round=last)["digest"] for p in run.workers.values()}
    assert run.coordinator.wait("end")["status"]["phase"] == "gathering"
    run.start_coordinator()
    run.start_all()
    for process in run.workers.values():
        digests.add(process.wait("boundary", round=last)["digest"])
        process.wait("boundary", round=last + 1)
    assert len(digests) == 1


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_launched_run_is_stopped_from_elsewhere(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Nobody is started again who was asked to end."""
    log = folder / "log"
    command = [sys.executable, "-m", "gossamer", "launch", "r.toml", "--out", "run"]
    command += ["--set", "train.rounds=100000", "--set", "measure.every=0"]
    command += ["--set", "run.play=true", "--set", "timing.step_time=50ms"]  # so news is in time

    def wait_for(text: str) -> None:
        wait_until(lambda: text in log.read_text(), log.read_text, running=[launcher])

    with log.open("w") as file:
        launcher = subprocess.Popen(command, stderr=file, stdout=file)
    try:
        wait_until(
            lambda: launching.rounds_done(Path("run")) >= 2, log.read_text, running=[launcher]
        )
        subprocess.run([COLD_PYTHON, "-c", STATUS_WITHOUT_TORCH], check=True, capture_output=True)
        assert cli.run(["drain", "run", "1"]) == 0
        wait_for(f"worker 1 ({site_name()}) has shut down")
        assert cli.run(["stop", "run", "--json"]) == 0
        last = json.loads(capsys.readouterr().out)["round"]
        assert launcher.wait(PATIENCE_S) == 130
    finally:
        launcher.kill()
    text = log.read_text()
    assert "has died" not in text and "started again" not in text
    assert text.splitlines()[-1].endswith("continue with: gossamer launch --resume run")
    assert WorkerCheckpoints(folder / "run/worker-000").numbers()[-1] == last


@pytest.mark.extended
def test_syncers_end_when_the_workers_of_a_stopped_run_have_saved(cluster: Start) -> None:
    """Their rounds are their own: each worker ends at its next boundary, however far others are."""
    run = cluster(**{**RUN, "method": "decoupled_diloco", "workers": 2, "saves": True})
    run.start_all()
    run.workers[0].wait("boundary", round=2)
    assert cli.run(["stop", run.address]) == 0
    for worker, process in run.workers.items():
        assert process.wait("error")["type"] == "Interrupted"
        (saved,) = WorkerCheckpoints(run.folder / f"worker-{worker:03d}").numbers()
        assert process.find("boundary")[-1]["round"] == saved
    assert run.syncers[0].wait("error")["type"] == "Interrupted"
    assert run.coordinator.wait("end")["status"]["phase"] == "gathering"


@pytest.mark.extended
def test_a_stop_takes_only_the_present_round_of_a_slow_gossip_worker(cluster: Start) -> None:
    run = cluster(**{**RUN, "method": "gasloc", "workers": 2, "saves": True, "deadline_s": 600.0})
    run.start_all({1: [("training", 2)]})
    run.workers[1].wait("held")
    time.sleep(LONG_ROUND_S + 1)
    assert cli.run(["stop", run.address]) == 0
    run.workers[1].nothing_for("error", 1.0)
    run.workers[1].go()
    assert all(p.wait("error")["type"] == "Interrupted" for p in run.workers.values())
    assert WorkerCheckpoints(run.folder / "worker-001").numbers() == (3,)


def test_workers_name_the_rollback_that_has_stopped_them(tmp_path: Path) -> None:
    method, model = gm.DiLoCo(inner_steps=1), torch.nn.Linear(1, 1)
    with coordinator(tmp_path, method, workers=1, rounds=10**6, keep_checkpoints=999) as address:
        run = gm.join(address, method=method, model=model, folder=tmp_path)
        with pytest.raises(Interrupted, match="back to round 1"), run:
            is_asked = False
            while run.step(1.0):
                is_asked = is_asked or cli.run(["rollback", address, "--to", "1"]) == 0


@pytest.mark.standard
def test_the_live_page_follows_a_run(cluster: Start, warm_python: Path) -> None:
    run = cluster(**RUN | {"workers": 2})
    run.start_all({worker: [("training", 2)] for worker in range(2)})
    run.workers[1].wait("held")
    command = [warm_python, "-m", "gossamer", "watch", run.address]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as watch:
        try:
            url = next(line.strip() for line in watch.stderr if line.startswith("http://127."))
            with urlopen(url) as page:
                assert b"worker 1 lost" not in page.read()
            run.workers[1].kill()
            run.coordinator.wait("lost", worker=1)
            with urlopen(url) as page:
                assert b"worker 1 lost" in page.read()
        finally:
            watch.kill()
