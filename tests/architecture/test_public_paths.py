"""Import paths that users' programs and recipes name."""

import importlib
import pkgutil
import runpy
import sys

import pytest

import gossamer
from gossamer.core.settings import Settings

# A public path, and where the object is defined.
NAMES = {
    "gossamer:Interrupted": "errors",
    "gossamer:Listener": "sim.listener",
    "gossamer:StopFlag": "sim.listener",
    "gossamer:TaskSettings": "tasks.settings",
    "gossamer.comm.context:TrainReport": "training.replica",
}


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


@pytest.mark.parametrize("name", ["join", "load", "simulate"])
def test_no_package_hides_a_public_function(name: str) -> None:
    assert name not in {module.name for module in pkgutil.iter_modules(gossamer.__path__)}
    assert callable(getattr(gossamer, name))


def test_the_import_names_wsl_where_it_cannot_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "fcntl", None)  # as on Windows
    with pytest.raises(ImportError, match="WSL"):
        runpy.run_path(gossamer.__file__)
