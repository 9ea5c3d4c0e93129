"""Sites that get SIGTERM, or of which a rank hangs. Rounds have two steps; every third is saved."""

import json
import os
import signal
import subprocess
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from torch import nn

import gossamer as gm
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.core.process.signals import GRACE_VARIABLE, grace_period_s
from gossamer.errors import ConfigError
from gossamer.methods import build_method
from harnesses import ending_site, warm_python
from harnesses.joining import PATIENCE_S, coordinator, with_syncers
from harnesses.tiers import scheduled

DILOCO = "diloco", {"inner_steps": 2}
DECOUPLED = "decoupled_diloco", {"inner_steps": 2, "fragments": 2}

pytestmark = pytest.mark.processes


def run_site(folder: Path, address: str, **site: Any) -> tuple[list[int], int, str]:
    """Return the ranks' exit codes, the newest saved round, and what the ranks have printed."""
    usual = {"size": 2, "strategy": "ddp", "method": DILOCO, "step": 8}
    given = usual | site | {"address": address, "folder": str(folder)}
    command = [warm_python.program(), ending_site.__file__, json.dumps(given)]
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, start_new_session=True) as up,
    ):
        assert up.stdout is not None
        lines = map(json.loads, up.stdout)
        kill = next(lines)["group"], signal.SIGKILL
        limit = threading.Timer(PATIENCE_S, os.killpg, kill)
        limit.start()
        codes = next((line["codes"] for line in lines if "codes" in line), [])
        limit.cancel()
        with suppress(ProcessLookupError):
            os.killpg(*kill)
    saved = max(WorkerCheckpoints(folder / "worker-000").numbers(), default=0)
    return codes, saved, (folder / "log").read_text()


def served(folder: Path, **more: Any) -> Any:
    return coordinator(folder, build_method(*DILOCO), workers=1, rounds=9, linger_s=0.0, **more)


@pytest.mark.extended
def test_a_signal_on_another_machine_lets_the_whole_site_save(tmp_path: Path) -> None:
    with served(tmp_path) as address:
        site = {"strategy": "fully_shard", "apart": True}
        codes, saved, said = run_site(tmp_path, address, event="terminate", ranks=[1], **site)
    assert (codes, saved) == ([130, 130], 5), said


@pytest.mark.extended
def test_a_learner_saves_when_all_its_processes_are_signalled(tmp_path: Path) -> None:
    with with_syncers(tmp_path, build_method(*DECOUPLED), 1, 9) as (address, _):
        site = {"method": DECOUPLED, "ranks": [0, 1]}
        codes, saved, said = run_site(tmp_path, address, event="terminate", **site)
        assert (codes, saved) == ([130, 130], 5), said
        assert run_site(tmp_path, address, event="hang", step=0, **site)[:2] == ([0, 0], 9)


@pytest.mark.extended
@pytest.mark.parametrize("loader", ["forkserver", *scheduled("spawn")])
def test_loader_processes_outlive_the_signal(tmp_path: Path, loader: str) -> None:
    with served(tmp_path) as address:
        site = {"size": 1, "ranks": [0], "loader": loader}
        codes, saved, said = run_site(tmp_path, address, event="terminate", **site)
    assert (codes, saved) == ([130], 5), said


@pytest.mark.extended
@pytest.mark.parametrize(
    ("event", "size", "kept"), [("interrupt", 2, 5), ("interrupt_twice", 1, 3)]
)
def test_ctrl_c_saves_unless_repeated_and_names_the_round_on_disk(
    tmp_path: Path, event: str, size: int, kept: int
) -> None:
    with served(tmp_path) as address:
        codes, saved, said = run_site(tmp_path, address, event=event, size=size, ranks=[size - 1])
    assert (codes, saved) == (size * [ending_site.KEYBOARD_INTERRUPT], kept), said
    assert f"of round {kept} in" in said or f"after {kept} rounds; saved in" in said


@pytest.mark.extended
@pytest.mark.parametrize(("step", "kept"), [(8, 5), (7, 3)], ids=["unsaved", "saved"])
def test_ctrl_c_at_another_rank_does_not_go_by_an_old_heartbeat(
    tmp_path: Path, step: int, kept: int
) -> None:
    """Round 3 is saved at step 7, and round 4 ends a moment later."""
    with served(tmp_path) as address:
        site = {"event": "interrupt_together", "ranks": [0, 1], "saved_at": 7, "step": step}
        codes, saved, said = run_site(tmp_path, address, **site)
    assert (codes, saved) == (2 * [ending_site.KEYBOARD_INTERRUPT], kept), said


@pytest.mark.extended
@pytest.mark.parametrize(("size", "step"), [(2, 8), (1, 6)], ids=["too long", "nothing unsaved"])
def test_who_leaves_within_a_round_says_so_and_what_it_keeps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, step: int
) -> None:
    monkeypatch.setenv(GRACE_VARIABLE, "0s")  # too short even to write a copy
    events = []
    with served(tmp_path, listener=lambda _, fields: events.append(fields)) as address:
        site = {"size": size, "step": step, "ranks": [size - 1]}
        codes, saved, said = run_site(tmp_path, address, event="terminate_and_hang", **site)
    assert (codes[-1], saved) == (-signal.SIGTERM, 3), said
    assert "round 3 in" in said and (GRACE_VARIABLE in said) == (step == 8)
    (reason,) = (fields["reason"] for fields in events if fields.get("cause") == "stopped")
    assert "SIGTERM" in reason and "parent" not in reason


@pytest.mark.extended
def test_a_program_whose_parent_has_died_says_so(tmp_path: Path) -> None:
    events = []
    with served(tmp_path, listener=lambda _, fields: events.append(fields)) as address:
        run_site(tmp_path, address, event="lose_parent", size=1, step=6, ranks=[0])
    assert any("parent" in fields["reason"] for fields in events if "cause" in fields), events


@pytest.mark.extended
@pytest.mark.parametrize(
    ("event", "rank", "step"),
    [("freeze", 0, 9), ("hang", 1, 8)],
    ids=["the other waits for Gossamer", "the other is in a collective"],
)
def test_a_hung_rank_is_named_and_ends_its_site(
    tmp_path: Path, event: str, rank: int, step: int
) -> None:
    with served(tmp_path, deadline_s=1.0) as address:
        site = {"event": event, "ranks": [rank], "step": step, "apart": True}
        codes, _, said = run_site(tmp_path, address, patience_s=1.5, **site)
    assert codes[-1:] == [3], said
    assert f"rank {rank} of this site hangs" in said and f"rank {1 - rank} of" not in said


@pytest.mark.extended
def test_a_site_that_is_busy_or_slow_is_not_ended(tmp_path: Path) -> None:
    with served(tmp_path, deadline_s=1.0) as address:
        codes, saved, said = run_site(tmp_path, address, event="dawdle", ranks=[0], patience_s=2.0)
    assert (codes, saved) == ([0, 0], 9), said


@pytest.mark.parametrize("given", ["soon", "-1s"])
def test_an_invalid_grace_period_is_refused(monkeypatch: pytest.MonkeyPatch, given: str) -> None:
    monkeypatch.setenv(GRACE_VARIABLE, given)
    with pytest.raises(ConfigError, match=f"{GRACE_VARIABLE}.*{given}"):
        grace_period_s()


def test_ranks_may_be_silent_for_the_first_step_that_the_run_allows(tmp_path: Path) -> None:
    with (
        served(tmp_path, first_step="1h") as address,
        gm.join(address, method=build_method(*DILOCO), model=nn.Linear(1, 1)) as run,
    ):
        assert run._watchdog._allowed_s() > 3600
        while run.step():
            assert run._watchdog._allowed_s() < 600
