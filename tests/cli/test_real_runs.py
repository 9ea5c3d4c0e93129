"""The command line over the real simulator: one short run of each kind."""

import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from gossamer.report.run_folder import RunFolder
from gossamer.sim.listener import StopFlag

Gossamer = Callable[..., Any]

# Every key that others read from a summary.
PROMISED = {
    "schema_version", "method", "world", "workers", "rounds", "inner_steps", "tokens",
    "train_loss", "eval_loss", "eval_perplexity", "eval_accuracy", "time_s", "train_time_s",
    "blocked_time_s", "utilization", "bytes_sent", "bytes_sent_total", "consensus_l2",
    "js_distance", "failed_transfers", "retries", "seed", "trace_hash", "parameters_sha256",
}  # fmt: skip


@pytest.mark.extended
@pytest.mark.slow
def test_train_sample_report_and_sensitivity_fit_together(gossamer: Gossamer, folder: Path) -> None:
    trained = gossamer(
        "train", "recipe.toml", "--out", "o", "--set", "method.name=GlobalM1", "--json"
    )
    assert trained.code == 0, trained.err
    assert set(trained.json) >= PROMISED
    assert trained.json == RunFolder(folder / "o").summary()
    sampled = [
        gossamer("sample", "o", "--prompt", "KING", "--length", "20", "--seed", seed, "--json").json
        for seed in ("1", "1", "2")
    ]
    assert sampled[0] == sampled[1]
    assert sampled[0]["text"] != sampled[2]["text"]
    ranked = gossamer("sensitivity", "o", "--share", "0.5", "--out", "subset.toml", "--json")
    assert ranked.code == 0, ranked.err
    names = {block["name"] for block in ranked.json["blocks"]}
    assert {"embedding", "head", "layers.0"} <= names
    assert ranked.json["proposal"]["recipe"] == (folder / "subset.toml").read_text()
    assert (
        gossamer(
            "sensitivity", "recipe.toml", "--rounds", "1", "--set", "method.name=GlobalM1"
        ).code
        == 0
    )
    assert gossamer("report", "o").code == 0


@pytest.mark.extended
def test_a_stopped_run_resumes_to_the_same_bits(
    gossamer: Gossamer, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = ["--set", "train.rounds=4", "--set", "measure.every=2"]
    whole = gossamer("train", "recipe.toml", *settings, "--out", "whole", "--json")
    assert whole.code == 0, whole.err

    record = RunFolder.record

    def interrupt(self: RunFolder, kind: str, fields: dict[str, Any]) -> None:
        record(self, kind, fields)
        if (kind, fields.get("round")) == ("round", 2):
            os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(RunFolder, "record", interrupt)
    stopped = gossamer("train", "recipe.toml", *settings, "--out", "parts")
    assert stopped.code == 130
    assert "gossamer train --resume parts" in stopped.error_line
    assert not RunFolder(folder / "parts").is_finished
    monkeypatch.undo()
    monkeypatch.chdir(folder)
    for copy in ("copy", "ended"):
        shutil.copytree(folder / "parts", folder / copy)

    resumed = gossamer("train", "--resume", "parts", "--json")
    assert resumed.code == 0, resumed.err
    assert resumed.json == whole.json

    def measured(name: str) -> list[dict[str, Any]]:
        return RunFolder(folder / name).events("measure")

    assert measured("parts") == measured("whole")
    assert gossamer("train", "--resume", "copy", "--json").json == whole.json

    asked = gossamer("sample", "ended").error_line
    assert asked.endswith(
        "--resume ended; to end it now, add --set train.rounds=3; "
        "gossamer export ended writes the model of its newest checkpoint"
    ), asked
    early = gossamer("train", "--resume", "ended", "--set", "train.rounds=1")
    assert "3 rounds are done" in early.error_line
    ended = gossamer("train", "--resume", "ended", "--set", "train.rounds=3", "--json").json
    settings = ["--set", "train.rounds=3", "--set", "train.schedule_steps=8"]
    short = gossamer("train", "recipe.toml", *settings, "--json").json
    for key in ("parameters_sha256", "eval_loss", "time_s", "rounds"):
        assert ended[key] == short[key], key


def test_a_stop_without_numerics_saves_nothing_and_says_so(
    gossamer: Gossamer, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StopFlag, "requested", property(lambda self: True))
    outcome = gossamer("train", "recipe.toml", "--set", "run.numerics=none", "--out", "o")
    assert outcome.code == 130
    assert "no checkpoint was saved" in outcome.error_line


def test_divergence_is_a_typed_failure_with_its_seed(gossamer: Gossamer, folder: Path) -> None:
    settings = ["train.learning_rate=1e30", "train.optimizer=sgd", "train.clip_norm=0"]
    settings.append("train.device=cpu")  # "auto" would first say which one it took
    options = [part for setting in settings for part in ("--set", setting)]
    outcome = gossamer("train", "recipe.toml", *options, "--set", "train.rounds=6", "--out", "o")
    assert outcome.code == 3, outcome.err
    assert outcome.err.splitlines()[1].startswith("error: ")  # after the advice on outer values
    assert "seed 5" in outcome.err
    assert "files: o" in outcome.err
    assert "Traceback" not in outcome.err


@pytest.mark.extended
def test_plan_time_agrees_with_training(gossamer: Gossamer, folder: Path) -> None:
    """The same method on the same network takes the same time with numerics and without."""
    options = ["--method", "diloco", "--method", "GlobalM1LocalM2", "--json"]
    planned = gossamer("plan", "time", "recipe.toml", *options).json["rows"]
    trained = gossamer("compare", "recipe.toml", *options).json["rows"]
    for one, other in zip(planned, trained, strict=True):
        for key in ("time_s", "train_time_s", "utilization", "bytes_sent"):
            assert one[key] == other[key], key
        assert one["eval_loss"] is None
        assert other["eval_loss"] > 0


def test_doctor_finds_nothing_wrong(gossamer: Gossamer, folder: Path) -> None:
    outcome = gossamer("doctor", "--json")
    assert outcome.code == 0, outcome.out
    assert outcome.json["healthy"] is True
    assert list(folder.iterdir()) == [folder / "recipe.toml"]


@pytest.mark.extended
def test_a_finished_run_goes_on_as_a_longer_one(gossamer: Gossamer, folder: Path) -> None:
    """The learning rate keeps its schedule, whose end is that of the shorter run."""
    assert gossamer("train", "recipe.toml", "--out", "o").code == 0
    longer = gossamer("train", "--resume", "o", "--set", "train.rounds=4", "--json")
    assert longer.code == 0, longer.err
    settings = ["--set", "train.rounds=4", "--set", "train.schedule_steps=4"]
    whole = gossamer("train", "recipe.toml", *settings, "--out", "whole", "--json")
    for key in ("parameters_sha256", "eval_loss", "time_s", "bytes_sent", "samples"):
        assert longer.json[key] == whole.json[key], key
    assert RunFolder(folder / "o").recipe() == RunFolder(folder / "whole").recipe()
    rounds = [event["round"] for event in RunFolder(folder / "o").events("round")]
    assert rounds == [1, 2, 3, 4]
    again = gossamer("train", "recipe.toml", "--resume", "o", "--set", "train.rounds=5")
    assert again.code == 0, again.err
    assert RunFolder(folder / "o").recipe().train.schedule_steps == 4
    shorter = gossamer("train", "--resume", "o", "--set", "train.rounds=3")
    assert (shorter.code, "nothing is left to do" in shorter.error_line) == (2, True)


@pytest.mark.standard
@pytest.mark.processes
def test_a_run_in_another_process_is_the_same_run(gossamer: Gossamer, folder: Path) -> None:
    asked = ["--seeds", "2", "--set", "run.threads=1", "--out", "c", "--json"]
    alone = gossamer("compare", "recipe.toml", *asked)
    shutil.rmtree(folder / "c" / "diloco-seed-6")
    beside = gossamer("compare", "--resume", "c", "--jobs", "2", "--json")
    assert beside.code == 0, beside.err
    assert "[1/1] diloco, seed 6: eval loss" in beside.err
    assert beside.json == alone.json
