"""A run of 0.2.0 on a data folder resumes with the files that it began with."""

import hashlib
import json
import shutil
from pathlib import Path

import pytest
import torch

from gossamer import cli
from gossamer.cluster.process.continuing import task_in
from gossamer.deployment import job_of
from gossamer.recipe.loading import load_recipe, with_stored_task
from gossamer.report.comparison import Comparison
from gossamer.report.run_folder import RunFolder

RECIPE = """
task = { name = "causal_lm", data = "texts", eval_sequences = 2 }
train = { workers = 2, rounds = 2, batch_size = 1, sequence_length = 8, schedule = "constant" }
method = { name = "diloco", inner_steps = 1 }
"""
THEN = ("README.md", "data/test.txt", "data/train.TXT")
TODAY = ("data/train.TXT", "more.csv")
AS_THEN = ("r.toml", "--set=task.revision=1", "--set=task.all_files=true")


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    Path("r.toml").write_text(RECIPE)
    for name in (*THEN, *TODAY, ".cache/notes.txt"):
        path = Path("texts", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("text\n" + "".join(f"line {n} of {name}\n" for n in range(90)))


def digest(names: tuple[str, ...]) -> str:
    contents = (Path("texts", name).read_bytes() for name in names)
    return "sha256:" + "+".join(hashlib.sha256(content).hexdigest() for content in contents)


def remove_newer_settings(folder: str) -> None:
    for path in Path(folder).rglob("config.toml"):
        path.write_text(
            path.read_text().replace("revision = 1", "").replace("all_files = true", "")
        )


@pytest.mark.extended
def test_a_simulation_resumes_unless_its_files_have_changed() -> None:
    assert cli.run(["train", *AS_THEN, "--out=whole"]) == 0
    assert cli.run(["train", *AS_THEN, "--out=old", "--set=train.rounds=1"]) == 0
    assert json.loads(Path("old/data.json").read_text()) == {"data": digest(THEN)}
    remove_newer_settings("old")
    expected = RunFolder(Path("whole")).averaged_model()
    for name, given in {"a": "r.toml", "b": "--set=train.rounds=2"}.items():
        assert cli.run(["train", given, "--resume", shutil.copytree("old", name)]) == 0
        torch.testing.assert_close(RunFolder(Path(name)).averaged_model(), expected, rtol=0, atol=0)
    Path("texts/README.md").write_text("another")
    assert cli.run(["train", "r.toml", "--resume=old"]) == 2


@pytest.mark.extended
def test_all_runs_of_a_comparison_keep_the_files() -> None:
    assert cli.run(["compare", *AS_THEN, "--method=diloco", "--method=local_sgd", "--out=old"]) == 0
    remove_newer_settings("old")
    comparison = Comparison.reopen(Path("old"))
    shutil.rmtree(comparison.runs()[-1].path)
    for entry in comparison.entries:
        assert job_of(comparison.recipe_of(entry)).about_task["data"] == digest(THEN)


@pytest.mark.parametrize("names", [THEN, TODAY], ids=["0.2.0", "0.3.0"])
def test_a_process_finds_the_files_by_the_digests_on_its_tape(names: tuple[str, ...]) -> None:
    recipe = load_recipe(Path("r.toml"))
    job = job_of(recipe)
    assert job.about_task["data"] == digest(TODAY)
    stored = {**job.about_task, "data": digest(names)}
    del stored["revision"]
    Path("tape.jsonl").write_text(json.dumps({"process": {"configuration": {"task": stored}}}))
    assert job_of(with_stored_task(recipe, task_in({}, Path(), job))).about_task == stored


def test_the_setting_needs_a_folder(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["train", *AS_THEN, "--set=task.data=texts/README.md"]) == 2
    assert "all_files" in capsys.readouterr().err
