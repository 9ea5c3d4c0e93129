"""Runs with syncers are the same with and without checkpoints, and when resumed, bit for bit."""

import functools
from pathlib import Path
from typing import Any

import pytest
import torch

from gossamer import cli
from gossamer.core.files.checkpoint_folders import read_sealed
from gossamer.errors import Interrupted
from gossamer.methods import AsyncDiLoCo, DecoupledDiLoCo, Method
from gossamer.report.run_folder import RunFolder
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, Hang
from gossamer.sim.listener import NullListener, StopFlag
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses import stops
from harnesses.accounts import AccountedDiLoCo
from harnesses.toy_tasks import TinyMLP

H, M, ROUNDS = 4, 4, 7
BATCH = 16  # the task's
METHODS: dict[str, Method] = {
    "loose": DecoupledDiLoCo(inner_steps=H, fragments=2, due_steps=1),
    "default": DecoupledDiLoCo(inner_steps=H, fragments=2),
    "sharded": DecoupledDiLoCo(
        inner_steps=H, fragments=4, syncers=2, quorum=2, codec="int8", codec_down="bf16"
    ),
    "beside": DecoupledDiLoCo(
        inner_steps=H,
        fragments=2,
        due_steps=1,
        syncers=2,
        syncers_divide="learners",
        codec="int4",
        error_feedback=True,
    ),
    "in_step": DecoupledDiLoCo(inner_steps=H, fragments=2, quorum=M, due_steps=1),
    "async": AsyncDiLoCo(inner_steps=H),
}
# Unequal speeds spread the boundaries; letters take longer than a step, so some are always flying.
DEADLINE_S = 60.0
NETWORK = Network(
    bandwidth="4MB/s", latency="700ms", deadline=DEADLINE_S, failure_probability=0.05
)  # fmt: skip
TIMING = Timing(step_time=1.0, parameters=1e6, jitter=0.3, speeds=[1.0, 0.8, 1.3, 0.5])


class Hears(NullListener):
    """What a run tells, and stops it after a round."""

    def __init__(self, after: int | None = None, stop: StopFlag | None = None) -> None:
        self._after, self._stop = after, stop
        self.steps, self.starts, self.kinds = 0, list[tuple[int, int]](), list[str]()

    def on_start(self, total_steps: int, start_steps: int) -> None:
        self.starts.append((total_steps, start_steps))

    def on_steps(self, num_steps: int) -> None:
        self.steps += num_steps

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        self.kinds.append(kind)
        if self._stop is not None and kind == "round" and fields["round"] == self._after:
            self._stop.request()


def run(method: Method, folder: Path | None = None, every: int = 2, **given: Any) -> Any:
    given.setdefault("network", NETWORK)
    given.setdefault("timing", TIMING)
    return simulate(
        method=method, task=TinyMLP(), workers=M, rounds=ROUNDS, seed=5,
        training=Training(learning_rate=0.02),
        checkpoint_every=every, checkpoint_dir=folder, **given,
    )  # fmt: skip


def interrupted(method: Method, folder: Path, after: int, **given: Any) -> None:
    stop = StopFlag()
    with pytest.raises(Interrupted):
        run(method, folder, stop=stop, listener=Hears(after, stop), **given)


def assert_same(one: SimulationResult, other: SimulationResult) -> None:
    assert torch.equal(one.parameters, other.parameters)
    assert one.history == other.history
    assert one.summary == other.summary  # with the hash of the trace, syncers' included
    assert one.ledger.entries() == other.ledger.entries()


@functools.cache
def undisturbed(name: str) -> SimulationResult:
    """Return the run that saves nothing."""
    result: SimulationResult = run(METHODS[name], None, every=0)
    return result


AFTER = {"loose": 5, "sharded": 2, "in_step": 3, "async": 1}


@pytest.mark.extended
def test_syncers_beside_learners_go_on(tmp_path: Path) -> None:
    """They ask each other for what they may have missed, so the course is not the same."""
    interrupted(METHODS["beside"], tmp_path, 2, every=0)
    result = run(METHODS["beside"], tmp_path, resume=tmp_path)
    assert result.summary["rounds"] == ROUNDS and torch.isfinite(result.parameters).all()


@pytest.mark.extended
@pytest.mark.parametrize(("name", "after"), [*AFTER.items()])
def test_resumed_is_uninterrupted(name: str, after: int, tmp_path: Path) -> None:
    interrupted(METHODS[name], tmp_path, after, every=0)
    assert_same(run(METHODS[name], tmp_path, resume=tmp_path), undisturbed(name))


@pytest.mark.extended
def test_a_learner_that_waits_for_the_final_model_is_saved(tmp_path: Path) -> None:
    method, timing = METHODS["default"], Timing(step_time=1.0, speeds=[1.0, 0.8, 3.0, 0.5])
    given = {"every": 0, "timing": timing, "network": Network(latency="70ms")}
    interrupted(method, tmp_path, 4, **given)
    fastest = read_sealed(max(tmp_path.iterdir()))["places"]["2"]
    assert fastest["state"]["rounds_completed"] == ROUNDS and fastest["stats"]["finished_ns"]
    assert_same(run(method, tmp_path, resume=tmp_path, **given), run(method, **given))


PLANS = {
    "syncer away at a boundary": Faults(crashes=[CrashAt(worker=M, start=14, return_after=12)]),
    "syncer gone": Faults(crashes=[CrashAt(worker=M, start=9)]),
    "learner away": Faults(crashes=[CrashAt(worker=1, start=6, return_after=14)]),
    "learner hangs": Faults(hangs=[Hang(worker=2, start=20, duration=12)]),
}


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize("name", ["loose", "default", "async"])
def test_resumed_is_uninterrupted_under_faults(name: str, plan: str, tmp_path: Path) -> None:
    method, faults = METHODS[name], PLANS[plan]
    whole = run(method, tmp_path / "whole", every=1, faults=faults)
    # No checkpoint begins while a learner joins, and this one returns too late to get in.
    after = 1 if (name, plan) == ("default", "learner away") else 5
    interrupted(method, tmp_path / "parts", after, every=1, faults=faults)
    parts = tmp_path / "parts"
    assert_same(run(method, parts, every=1, faults=faults, resume=parts), whole)


@pytest.mark.extended
def test_a_run_that_resumes_in_its_last_round_counts_each_record_once(tmp_path: Path) -> None:
    method, given = METHODS["default"], {"every": 1, "faults": PLANS["learner hangs"]}
    interrupted(method, tmp_path, 5, **given)
    places = read_sealed(max(tmp_path.iterdir()))["places"]
    assert ROUNDS in {places[str(m)]["state"]["rounds_completed"] for m in range(M)}
    whole = run(method, every=0, faults=given["faults"])
    assert_same(run(method, tmp_path, resume=tmp_path, **given), whole)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["loose", "async"])
def test_saving_changes_nothing_and_every_checkpoint_can_be_gone_on_from(
    name: str, tmp_path: Path
) -> None:
    heard = Hears()
    saved = run(METHODS[name], tmp_path, listener=heard)
    assert_same(saved, undisturbed(name))
    assert heard.kinds.count("checkpoint") == 2  # the last ones have done more rounds meanwhile
    older, _ = sorted(tmp_path.iterdir())
    assert_same(run(METHODS[name], tmp_path, every=3, resume=older), saved)


def test_letters_under_way_are_in_the_checkpoint(tmp_path: Path) -> None:
    """Some of them have come to their receivers before these were saved, and some later."""
    interrupted(METHODS["loose"], tmp_path, 3)
    letters = read_sealed(max(tmp_path.iterdir()))["letters"]
    assert {letter["flow"]["tag"]["kind"] for letter in letters} >= {"report", "update"}
    assert {letter["was_had"] for letter in letters} == {True, False}


RECIPE = """
[task]
model = "llama-nano"
eval_sequences = 4
probe_sequences = 1
[train]
workers = 2
rounds = 3
batch_size = 1
sequence_length = 16
[method]
name = "decoupled_diloco"
inner_steps = 2
fragments = 2
due_steps = 1
[run]
checkpoint_every = 1
"""


def test_the_command_goes_on_and_says_what_may_not_change(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    recipe, out = tmp_path / "my.toml", tmp_path / "run"
    recipe.write_text(RECIPE)
    assert cli.run(["train", str(recipe), "--out", str(out)]) == 0
    folder = RunFolder(out)
    summary, events = folder.summary(), folder.events()
    (out / "summary.json").unlink()  # as if it had been killed after its last checkpoint
    again = ["train", "--resume", str(out)]
    assert cli.run([*again, "--set", "run.threads=1", "--set", "method.syncers=2"]) == (
        cli.USER_MISTAKE
    )
    assert "run.checkpoint_every" in capsys.readouterr().err  # among those that may change
    assert cli.run([*again, "--set", "run.checkpoint_every=2"]) == 0
    assert folder.summary() == summary
    kinds = ("round", "checkpoint")
    told = [(e["kind"], e["round"]) for e in folder.events() if e["kind"] in kinds]
    assert told == [(e["kind"], e["round"]) for e in events if e["kind"] in kinds]


@pytest.mark.extended
def test_a_syncer_that_is_back_tells_what_it_had_merged_and_told_nobody() -> None:
    """It crashes while its update is on its way, and learners in step wait for just that."""
    network = NETWORK.model_copy(update={"failure_probability": 0.0})
    method = AccountedDiLoCo(inner_steps=H, fragments=2, quorum=M, due_steps=1)
    plain = run(method, None, every=0, network=network)
    merged_s = method.accounts.shares[0].at_s
    crash = Faults(crashes=[CrashAt(worker=M, start=merged_s + 0.1, return_after=1)])
    again = AccountedDiLoCo(inner_steps=H, fragments=2, quorum=M, due_steps=1)
    result = run(again, None, every=0, network=network, faults=crash)
    again.accounts.check(result)
    assert [loss["worker"] for loss in result.history if loss["kind"] == "lost"] == [M]
    assert result.summary["time_s"] < plain.summary["time_s"] + DEADLINE_S / 2


def test_a_learner_that_dies_before_a_stop_and_returns_after_it(tmp_path: Path) -> None:
    """It takes letters before its first boundary, in no round of the process that has died."""
    faults = Faults(crashes=[CrashAt(worker=1, start=5, return_after=14)])
    given: dict[str, Any] = {
        "method": METHODS["loose"], "task": TinyMLP(), "workers": 2, "rounds": 8,
        "timing": Timing(step_time=1.0), "network": Network(latency="50ms"), "faults": faults,
    }  # fmt: skip
    stops.interrupted(functools.partial(simulate, **given), tmp_path, 2)
    resumed = simulate(**given, resume=tmp_path)
    assert any(event["kind"] == "joined" for event in resumed.history)
    stops.assert_same(resumed, simulate(**given))
