"""Runs of Decoupled DiLoCo from before 0.7.0 keep their codecs and rules, and new runs do not."""

import shutil
from pathlib import Path

import pytest

from gossamer import cli
from gossamer.cluster.changes import check_changes
from gossamer.cluster.storage.checkpoint import SyncerCheckpoints, WorkerCheckpoints
from gossamer.cluster.storage.folder_settings import configurations_in
from gossamer.commands.processes import _coordinated
from gossamer.deployment import coordinator_of
from gossamer.errors import ConfigError
from gossamer.launch.program_session import stopped_run
from gossamer.methods import build_method
from gossamer.migrations.defaults import former_defaults_in, with_former_defaults
from gossamer.recipe.loading import dump_recipe, load_recipe, variant
from gossamer.sim.checkpoint import saved_method

STORED = Path(__file__).parent / "stored"


def test_the_recipes_and_checkpoints_of_earlier_releases_have_former_rules(tmp_path: Path) -> None:
    runs = [*STORED.glob("*/train-decoupled"), *STORED.glob("*/train-default")]
    since_0_7 = ("6e5ac9aa", "b6c101ea", "1e1035d4", "a3add8f8", "d4bc2208")
    runs = [run for run in runs if run.parent.name not in since_0_7]
    assert len(runs) == 8
    for run in runs:
        (tmp_path / "again.toml").write_text(dump_recipe(load_recipe(run / "config.toml")))
        assert load_recipe(tmp_path / "again.toml").method.release == "0.6.0"
        assert former_defaults_in(saved_method(run / "checkpoints"))["began_with"] == "0.6.0"


def test_a_run_of_0_7_0_keeps_its_release(tmp_path: Path) -> None:
    run = STORED / "6e5ac9aa/train-default"
    assert "Format 3." in (run / "config.toml").read_text().splitlines()[0]
    (tmp_path / "again.toml").write_text(dump_recipe(load_recipe(run / "config.toml")))
    assert load_recipe(tmp_path / "again.toml").method.release == "0.7.0"
    preset = build_method("recommended", {})
    resumed = with_former_defaults(preset, saved_method(run / "checkpoints"))
    assert resumed.release == "0.7.0"


@pytest.mark.parametrize(
    ("commit", "line", "release"),
    [
        ("b6c101ea", "", "0.8.0"),
        ("b6c101ea", 'began_with = "0.7.0"', "0.7.0"),
        ("1e1035d4", "", "0.9.0"),
        ("1e1035d4", 'began_with = "0.8.0"', "0.8.0"),
        ("a3add8f8", "", "0.10.0"),
    ],
)
def test_a_stored_recipe_keeps_its_release(
    commit: str, line: str, release: str, tmp_path: Path
) -> None:
    stored = (STORED / commit / "train-default/config.toml").read_text()
    path = tmp_path / "config.toml"
    path.write_text(stored.replace("[method]", f"[method]\n{line}"))
    path.write_text(dump_recipe(load_recipe(path)))
    assert load_recipe(path).method.release == release


def test_another_method_with_scaling_is_stored_with_its_release_only_since_0_8_0() -> None:
    method = build_method("diloco", {"step_factor": "auto"})
    stored = method.identity()
    assert stored.pop("began_with") == "0.11.0"
    resumed = with_former_defaults(method, stored)
    assert resumed.identity() == stored
    assert "began_with" not in build_method("diloco", {}).identity()


@pytest.mark.parametrize("text", ["recommended:codec=int8", "decoupled_diloco:due_steps=1"])
def test_a_new_run_is_not_taken_for_an_old_one(text: str, tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text(dump_recipe(variant(load_recipe(Path("digits")), text)))
    stored = load_recipe(tmp_path / "config.toml").method.identity()
    preset = build_method("recommended", {})
    assert with_former_defaults(preset, stored) == preset


@pytest.mark.parametrize("release", ["b150a6f6", "c930f9e8"])
@pytest.mark.parametrize("has_store", [True, False])
def test_a_coordinator_that_names_the_preset_keeps_int8(
    release: str, has_store: bool, tmp_path: Path
) -> None:
    run = shutil.copytree(STORED / release / "stopped", tmp_path / "run")
    stored = next(configurations_in(run))
    store = run / ("coordinator.sqlite" if has_store else "new.sqlite")
    settings = coordinator_of(*_coordinated(None, "recommended", 2, None, []), store=store)
    if not has_store:
        settings = settings.with_rounds_of(stored).with_former_defaults(stored)
    assert settings.configuration["method"] == stored["method"]
    joiner = with_former_defaults(build_method("recommended", {}), settings.former_defaults)
    assert (joiner.codec, joiner.codec_down, joiner.release) == ("int8", "int8", "0.6.0")
    changed = stored | {"method": stored["method"] | {"former_rules": False}}
    with pytest.raises(ConfigError, match=r"began_with was '0.6.0' and is now '0.7.0'"):
        check_changes(stored, changed, has_syncers=True, is_finished=False)


def test_a_launched_program_has_its_rules_before_any_worker_joins(tmp_path: Path) -> None:
    """A resume drops the store, and the first worker to join may be new."""
    run = shutil.copytree(STORED / "4d306f81/learner", tmp_path / "run")
    method = stopped_run(run, {"rounds": 5}, []).asked.resolved()[0].method
    assert method.release == "0.6.0" and method.due_steps == 2


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_stored_run_takes_the_new_codec(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = shutil.copytree(STORED / "c930f9e8/launch-default", tmp_path / "run")
    monkeypatch.chdir(STORED.parent)  # where the workers find the task
    changes = ["--set", "method.codec=ternary", "--set", "method.codec_down=ternary"]
    assert cli.run(["launch", "--resume", str(run), "--rounds", "6", *changes]) == 0
    for saved in SyncerCheckpoints(run / "syncer-000"), WorkerCheckpoints(run / "worker-000"):
        newest = saved.about(saved.numbers()[-1])
        method = newest["settings"]["method"]
        assert (method["codec"], newest["schema_version"]) == ("ternary", 8)
        assert former_defaults_in(method)["began_with"] == "0.6.0"
