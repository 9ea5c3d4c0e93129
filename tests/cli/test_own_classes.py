"""Methods and tasks of one's own, named in recipes and commands by file or module."""

import json
import shutil
import sys
from pathlib import Path

import pytest

from gossamer import cli
from gossamer.errors import ConfigError
from gossamer.launch.local.program_run import LaunchedProgram
from gossamer.methods import DiLoCo
from gossamer.recipe.loading import build_recipe, dump_recipe, load_recipe, read_toml, variant
from gossamer.report.run_folder import RunFolder

OWN = """
from neighbour import RATE

from gossamer.methods import DiLoCo
from gossamer.tasks.convex_settings import LeastSquaresSettings


class Mine(DiLoCo):
    outer_learning_rate: float = RATE


class Problem(LeastSquaresSettings):
    pass
"""
RECIPE = """
[task]
name = "own.py:Problem"
[train]
workers = 2
rounds = 2
batch_size = 64
learning_rate = 1e-3
[method]
name = "own.py:Mine"
inner_steps = 2
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working folder beside the recipe's, so that files are found from the recipe."""
    recipes, cwd = tmp_path / "recipes", tmp_path / "cwd"
    recipes.mkdir()
    cwd.mkdir()
    (recipes / "own.py").write_text(OWN)
    (recipes / "neighbour.py").write_text("RATE = 0.5\n")
    (recipes / "r.toml").write_text(RECIPE)
    monkeypatch.chdir(cwd)
    monkeypatch.delitem(sys.modules, "own", raising=False)  # of another test
    monkeypatch.setattr(sys, "path", [*sys.path])  # or later tests would find this `own.py`
    return recipes


def test_a_recipe_with_classes_of_ones_own_is_read_back_from_anywhere(folder: Path) -> None:
    recipe = load_recipe(folder / "r.toml")
    assert isinstance(recipe.method, DiLoCo) and recipe.method.outer_learning_rate == 0.5
    assert recipe.method.name == "Mine"
    assert f'name = "{folder / "own.py"}:Mine"' in dump_recipe(recipe)
    (folder / "again.toml").write_text(dump_recipe(recipe))
    assert build_recipe(read_toml(folder / "again.toml"), base=Path("/")) == recipe


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
def test_a_method_of_ones_own_trains_in_both_worlds_and_beside_others(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    recipe, own = str(folder / "r.toml"), str(folder / "own.py")
    assert cli.run(["train", recipe, "--out", "sim"]) == 0
    assert cli.run(["launch", recipe, "--out", "real"]) == 0
    parameters = [RunFolder(Path(name)).summary()["parameters_sha256"] for name in ("sim", "real")]
    assert parameters[0] == parameters[1]
    capsys.readouterr()
    methods = [f"{own}:Mine:outer_learning_rate=0.25", "diloco:outer_learning_rate=0.25"]
    options = [word for method in methods for word in ("--method", method)]
    assert cli.run(["compare", recipe, *options, "--out", "both", "--json"]) == 0
    mine, diloco = json.loads(capsys.readouterr().out)["rows"]
    assert mine["eval_loss"] == diloco["eval_loss"]


def test_a_comparison_goes_on_from_another_folder(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """What was named by a relative path is still there: classes, and files in a sweep."""
    monkeypatch.chdir(folder)
    sweep = ["--sweep", "task.name=own.py:Problem"]
    compared = ["compare", "r.toml", "--method", "own.py:Mine", *sweep, "--out", "c", "--json"]
    assert cli.run(compared) == 0
    rows = json.loads(capsys.readouterr().out)["rows"]
    (run,) = (file.parent for file in (folder / "c").glob("*/summary.json"))
    with (folder / "own.py").open("a") as file:
        file.write("# changed\n")
    assert cli.run(["compare", "--resume", "c", "--json"]) == 0
    assert f"your own code has changed since these runs began: {run.relative_to(folder)}" in (
        capsys.readouterr().err
    )
    shutil.rmtree(run)
    monkeypatch.chdir(folder.parent / "cwd")
    assert cli.run(["compare", "--resume", str(folder / "c"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["rows"] == rows


def test_a_launched_program_keeps_its_method_from_another_folder(folder: Path) -> None:
    asked = LaunchedProgram(
        words=("python", "train.py"), directory=folder, method="own.py:Mine", workers=2, rounds=2
    )
    recipe, _ = asked.resolved()
    assert recipe.method.name == "Mine"


def test_the_example_is_diloco_with_a_plain_outer_step(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    example = Path(__file__).parents[2] / "examples" / "own_method.py"
    plain = "diloco:outer_momentum=0,outer_learning_rate=0.25"
    options = ["--method", f"{example}:Towards:length=0.25", "--method", plain]
    assert cli.run(["compare", str(folder / "r.toml"), *options, "--out", "both", "--json"]) == 0
    mine, diloco = json.loads(capsys.readouterr().out)["rows"]
    assert mine["method"] == "Towards"
    assert mine["eval_loss"] == pytest.approx(diloco["eval_loss"], rel=1e-5)


def test_a_module_is_found_from_the_working_folder(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(folder)
    recipe = variant(load_recipe(Path("r.toml")), "own:Mine:inner_steps=7")
    assert recipe.method.name == "Mine" and recipe.method.inner_steps == 7


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("own.py:Mien", "method.name: .*own.py has no Method of that name; did you mean 'Mine'"),
        ("own.py:Problem", "has no Method of that name"),
        ("none.py:Mine", "none.py cannot be imported: FileNotFoundError: no such file in"),
        ("no.module:Mine", "no.module cannot be imported: ModuleNotFoundError"),
    ],
)
def test_a_class_that_is_not_there_is_refused(folder: Path, name: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_recipe(folder / "r.toml", [f"method.name={name}"])
