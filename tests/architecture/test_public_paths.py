"""Import paths that users' programs and recipes name, those of moved modules included."""

import importlib
import importlib.util
import pkgutil
import runpy
import sys

import pytest

import gossamer
from gossamer.migrations.modules import MOVED, RENAMED
from gossamer.settings import Settings

COMM = (
    "agreement",
    "buffers",
    "checks",
    "coding",
    "collectives",
    "common",
    "context",
    "delivery",
    "ledger",
    "manifest",
    "meetings",
    "neighbours",
    "news",
    "pairs",
    "predictions",
    "push",
    "segments",
    "shown",
    "state",
    "tags",
    "tasks",
    "traffic",
)
MODULES = (
    "cli",
    "cluster.export",
    "deployment",
    "errors",
    "integrations",
    "methods",
    "mixing",
    "outer",
    "settings",
    "sim.listener",
    "testing",
    "training.layout",
    "training.replica",
    "training.settings",
    "training.task",
    *(f"comm.{name}" for name in COMM),
)
# A public path, and where the object is defined.
NAMES = {
    "gossamer:Interrupted": "errors",
    "gossamer:Listener": "sim.listener",
    "gossamer:StopFlag": "sim.listener",
    "gossamer:TaskSettings": "tasks.settings",
    "gossamer.cluster.join:Run": "program.run",
    "gossamer.cluster.join:join": "program.joining",
    "gossamer.cluster.join.engine:UserEngine": "program.engine.engine",
    "gossamer.cluster.join.watchdog:RankWatchdog": "program.watchdog.watchdog",
    "gossamer.comm.context:TrainReport": "training.replica",
    "gossamer.config:load_recipe": "recipe.loading",
    "gossamer.training.causal_lm:CausalLMTask": "tasks.causal_lm",
    "gossamer.training.images:ImageTask": "tasks.images",
    "gossamer.training.task_settings:TaskSettings": "tasks.settings",
    "gossamer.training.text:TextTask": "tasks.text",
}


@pytest.mark.parametrize("name", MODULES)
def test_a_public_module_is_where_it_was(name: str) -> None:
    spec = importlib.util.find_spec(f"gossamer.{name}")  # `integrations` needs extras to import
    assert name not in MOVED
    assert spec is not None and spec.origin is not None


@pytest.mark.parametrize(("path", "home"), NAMES.items())
def test_a_public_path_leads_to_its_object(path: str, home: str) -> None:
    name = path.partition(":")[2]
    assert pkgutil.resolve_name(path) is pkgutil.resolve_name(f"gossamer.{home}:{name}")


@pytest.mark.parametrize(
    ("package", "home"),
    [("network", "settings"), ("faults", "settings")],
)
def test_a_module_that_became_a_package_offers_its_settings(package: str, home: str) -> None:
    offered = importlib.import_module(f"gossamer.sim.{package}")
    module = importlib.import_module(f"gossamer.sim.{package}.{home}")
    classes = {
        name: value
        for name, value in vars(module).items()
        if isinstance(value, type) and issubclass(value, Settings)
        if value.__module__ == module.__name__ and not name.startswith("_")
    }
    assert classes
    assert {name: getattr(offered, name, None) for name in classes} == classes


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_a_moved_module_is_the_same_under_its_old_name(old: str, new: str) -> None:
    module = importlib.import_module(f"gossamer.{old}")
    assert module is importlib.import_module(f"gossamer.{new}")
    assert module.__name__ == f"gossamer.{new}"


@pytest.mark.parametrize("below", ["", ".trainer_run", ".trainer_data", ".state", ".state.ema"])
def test_a_moved_package_has_the_same_modules_under_its_old_name(below: str) -> None:
    module = importlib.import_module(f"gossamer.cluster.join{below}")
    assert module is importlib.import_module(f"gossamer.program{below}")
    assert module.__name__ == f"gossamer.program{below}"


def test_a_moved_package_has_no_other_modules() -> None:
    assert importlib.util.find_spec("gossamer.cluster.join.nothing") is None


@pytest.mark.parametrize(("old", "new"), RENAMED.items())
def test_a_renamed_object_is_the_same_under_its_old_name(old: str, new: str) -> None:
    assert pkgutil.resolve_name(f"gossamer.{old}") is pkgutil.resolve_name(f"gossamer.{new}")


@pytest.mark.parametrize("name", ["join", "load", "simulate"])
def test_no_package_hides_a_public_function(name: str) -> None:
    assert name not in {module.name for module in pkgutil.iter_modules(gossamer.__path__)}
    assert callable(getattr(gossamer, name))


def test_the_import_names_wsl_where_it_cannot_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "fcntl", None)  # as on Windows
    with pytest.raises(ImportError, match="WSL"):
        runpy.run_path(gossamer.__file__)
