"""Refusals, advice and last lines fit the run that they are about."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from gossamer.cluster.coordinator.store import peek_state
from gossamer.core.units import parse_duration
from gossamer.launch.ssh.record import HostsRecord
from gossamer.methods import METHODS
from gossamer.methods.base import Method
from gossamer.recipe.loading import load_recipe
from gossamer.runtime.membership import persistence
from gossamer.runtime.membership.protocol import Rollback
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.stops import drain
from gossamer.runtime.membership.views import note_of
from gossamer.runtime.performance.causes import Facts, remedy_for
from gossamer.runtime.performance.costs import ModelSize
from gossamer.runtime.performance.remedies import setup_of
from harnesses.command_line import RECIPE
from harnesses.relays import closed_address
from membership.test_accounts import report

pytestmark = pytest.mark.usefixtures("folder")
FINISHED = Path(__file__).parents[1] / "releases/stored/b150a6f6/launch-default"


@pytest.mark.parametrize(
    ("line", "facts"),
    [
        ("launch --workers 2:8", ["a whole number; got '2:8'", "elastic", "prepare --workers 2:8"]),
        ("launch --cpus 0", ["--cpus: give a number from 1; got '0'"]),
        ("watch run --port x", ["from 0 up to 65535; got 'x'"]),
        ("plan --price $2", ["--price: give a number; got '$2'"]),
        ("train demo --set train.rounds=1.5", ["train.rounds: give a whole number; got 1.5"]),
    ],
)
def test_a_refused_number_says_what_to_give(gossamer: Any, line: str, facts: list[str]) -> None:
    error = gossamer(*line.split()).error_line
    assert all(fact in error for fact in facts), error


@pytest.mark.parametrize(
    ("written", "seconds"), [('"00:10:00"', 600), ("00:10:00", 600), ('"1-00:00:01"', 86401)]
)
def test_durations_take_clock_times(tmp_path: Path, written: str, seconds: int) -> None:
    path = tmp_path / "clock.toml"
    path.write_text(f"{RECIPE}[cluster]\ncheckpoint_every = {written}\nfirst_step = {written}\n")
    recipe = load_recipe(path, ["run.world=cluster", f"cluster.retire_after={written}"])
    assert recipe.cluster.first_step == recipe.cluster.retire_after == seconds
    assert parse_duration(recipe.run.checkpoint_every) == seconds


def test_advice_names_no_setting_that_is_on() -> None:
    def for_straggler(method: Method, speed: float) -> str:
        setup = setup_of(method, ModelSize(numel=1, num_bytes=4))
        return remedy_for("slow_site", Facts(setup, awaited_speed=speed))

    assert "by_speed" not in for_straggler(METHODS["gasloc"](local_steps="by_speed"), 0.5)
    decoupled = METHODS["decoupled_diloco"]
    assert "quorum" not in for_straggler(decoupled(quorum=1), 0.5)
    assert "Set waits=false" in for_straggler(decoupled(quorum=1, waits=True), 0.5)


def test_a_stopping_run_says_why() -> None:
    membership = persistence.begun(RunSpec(2, 9, SharedSettings()), "run", now_s=0.0)
    drain(membership, None)
    assert "is stopping" in note_of(membership)
    assert "new settings" in note_of(membership, restarts=True)
    membership.rollbacks = (Rollback.model_construct(generation=1, to_round=3),)
    assert "rolled back to round 3" in note_of(membership, restarts=True)


@pytest.mark.parametrize(("workers", "time_s"), [(2, 140), (1, 90)])
def test_goodput_continues_under_other_settings(workers: int, time_s: int) -> None:
    before = persistence.begun(RunSpec(2, 9, SharedSettings()), "run", now_s=0.0)
    report(before.accounts, 1, 20, 20)
    before.accounts.end(1, "finished")
    report(before.accounts, 0, 55, 55)  # its last 5 s are lost with the machine
    after = Membership(RunSpec(workers, 20, SharedSettings()), "run", now_s=0.0)
    persistence.take_lineage(after, persistence.dump(before), 0.0)
    report(after.accounts, 0, 15, 1000, "b")
    assert after.accounts.total().goodput == (20 + 50 + 15) / time_s


def test_status_reads_a_finished_run_from_its_folders(gossamer: Any) -> None:
    shutil.copytree(FINISHED, "run")
    shutil.copytree(FINISHED / "worker-001", "site/worker-001")
    rounds = json.loads((FINISHED / "summary.json").read_text())["rounds"]
    for source in "run", "run/coordinator.sqlite", "site", "site/worker-001":
        outcome = gossamer("status", source)
        assert outcome.code == 0 and f"finished after {rounds} rounds" in outcome.out, outcome
    assert (
        Path("run/coordinator.sqlite").read_bytes()
        == (FINISHED / "coordinator.sqlite").read_bytes()
    )
    Path("site/site-1").mkdir()
    Path("site/site-1/worker-1.outcome").write_text("stopped\n")
    assert gossamer("status", "site").code == 2
    shutil.rmtree("site/worker-001")
    Path("site/site-1/worker-1.outcome").write_text("spoilt it diverged\n")
    outcome = gossamer("status", "site")
    assert outcome.code == 3 and "spoilt: it diverged" in outcome.error_line
    Path("site/site-1/worker-1.outcome").write_text(
        "undelivered training has finished, but the model has not reached the coordinator\n"
    )
    outcome = gossamer("status", "site")
    assert outcome.code == 3 and "spoilt" not in outcome.error_line


@pytest.mark.parametrize("command", ["status", "stop"])
def test_a_launched_run_that_is_not_training_names_its_resume(gossamer: Any, command: str) -> None:
    shutil.copytree(FINISHED, "run")
    Path("run/summary.json").unlink()
    advice = gossamer(command, "run").error_line
    assert "is not training" in advice and "gossamer launch --resume run" in advice
    assert "HOST:PORT" not in advice


@pytest.mark.parametrize("is_removed", [False, True])
def test_status_of_a_stopped_run_over_ssh_names_a_resume_until_it_is_cleaned(
    gossamer: Any, monkeypatch: pytest.MonkeyPatch, is_removed: bool
) -> None:
    monkeypatch.setattr("gossamer.launch.ssh.access.reach", lambda folder, **_: folder)
    Path("run").mkdir()
    HostsRecord(directory=Path(), hosts=[], is_removed=is_removed).write(Path("run"))
    advice = gossamer("status", "run").error_line
    assert "is not training" in advice and "gossamer report run" in advice
    assert ("gossamer launch --resume run" in advice) != is_removed


def test_status_of_a_site_file_reads_the_bucket(gossamer: Any) -> None:
    url = Path("bucket").absolute().as_uri()
    with closed_address() as address:
        run = "--workers=2:4", f"--bucket={url}", f"--coordinator={address}", "--out=files"
        assert "site.json --attach -- python train.py" in gossamer("prepare", *run).out
        assert "holds no finished run" in gossamer("status", url).error_line
        Path("bucket/coordinator").mkdir(parents=True)
        state = peek_state(FINISHED / "coordinator.sqlite")
        Path("bucket/coordinator/state.json").write_text(json.dumps(state))
        for source in "files/site.json", url:
            outcome = gossamer("status", source, "--json")
            assert (outcome.code, outcome.json["phase"], outcome.json["source"]) == (
                0,
                "ended",
                url,
            )


@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
def test_a_site_without_a_coordinator_ends_with_one_line() -> None:
    with closed_address() as address:
        program = (
            "import torch, gossamer as gm, gossamer.cluster.coordinator.client as client\n"
            "client.AWAY_PATIENCE_S = 0.1\n"
            f"gm.join({address!r}, model=torch.nn.Linear(2, 2))"
        )
        command = [sys.executable, "-c", program]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode and "if the run has ended" in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr
