"""The program of `make demo`, in a short version."""

import re
import subprocess
from pathlib import Path

import pytest

from gossamer.report.run_folder import RunFolder

DEMO = Path(__file__).parents[2] / "examples" / "demo.py"
SHORT = ["train.workers=2", "train.rounds=6", "task.model=llama-pico", "train.sequence_length=16"]
SHORT += ["train.batch_size=8", "timing.step_time=60ms"]
LETTER_ENTROPY = 3.3  # about the loss of a model that knows only how frequent each byte is

pytestmark = pytest.mark.processes


def demo(python: Path, folder: Path, *changes: str) -> subprocess.CompletedProcess[str]:
    command = [str(python), str(DEMO), *SHORT, *changes]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.standard
def test_the_demo_survives_its_kill_and_shows_the_results(
    tmp_path: Path, warm_python: Path
) -> None:
    (tmp_path / "runs" / "first-1").mkdir(parents=True)  # of an earlier demo
    done = demo(warm_python, tmp_path)
    assert done.returncode == 0, done.stderr
    folder = tmp_path / "runs" / "first-2"
    run, alone = RunFolder(folder / "together"), RunFolder(folder / "alone")

    assert [(e["worker"], e["exit"]) for e in run.events("died")] == [(1, "killed by SIGKILL")]
    # On a busy machine a run this short may end before the worker is back.
    died_s = run.events("died")[0]["time_s"]
    has_returned = any(e["worker"] == 1 and e["time_s"] > died_s for e in run.events("activity"))
    assert "Worker 1 was killed, and " + "trained again" * has_returned in done.stdout

    rounds = alone.summary()["rounds"]  # of 30 steps of 60 ms, which last as long as the run
    assert rounds == pytest.approx(min(6, run.summary()["time_s"] / 1.8), abs=0.51)
    assert alone.summary()["world"] == run.summary()["world"]  # so they have one clock
    longer = RunFolder(folder / "alone-longer")
    assert longer.summary()["tokens"] == 6 * 30 * 8 * 16
    assert run.summary()["tokens"] == pytest.approx(longer.summary()["tokens"], rel=0.2)
    # The workers divide the batch: together they train one worker's text in as many steps.
    lines = (folder / "together" / "metrics.jsonl").read_text()
    assert "with a global batch of 8 (the program alone: 180 steps, with a batch of 8)" in lines
    for label, result in (
        ("2 workers", run),
        (f"one worker alone, {rounds / 6:.0%} of the text", alone),
        ("one worker alone, as much text", longer),
    ):
        loss = result.summary()["eval_loss"]
        assert loss < LETTER_ENTROPY
        assert f"{loss:.3f}  {label}" in done.stdout
    assert "─" not in done.stdout  # no table comes before the result
    text = done.stdout.partition("--temperature 0.6")[2].partition("\n== ")[0]
    assert len(re.findall("[a-z]+", text)) > 20
    assert (folder / "report.html").as_uri() in done.stdout
    page = (folder / "report.html").read_text()
    assert "decoupled_diloco" in page and "local_sgd, one worker alone" in page
    assert "worker 1 lost" in page and ("worker 1 back" in page or not has_returned)
    assert [event["round"] for event in alone.events("measure")][-2:] == [rounds - 1, rounds]
    assert "machine-hours" in done.stdout and "machine-hours" in page


@pytest.mark.scheduled
def test_the_demo_fails_if_the_training_diverges(tmp_path: Path, warm_python: Path) -> None:
    done = demo(warm_python, tmp_path, "train.learning_rate=1000", "cluster.restarts=0")
    assert done.returncode == 3, done.stderr
    assert "is not finite" in done.stderr
    assert "Loss on held-out text" not in done.stdout
