"""Each command that takes a recipe, on a device that is not the CPU; and which device is taken."""

import json
import math
import os
import runpy
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from gossamer import cli
from harnesses import warm_python

TESTS = Path(__file__).parents[1]
BENCHMARK = runpy.run_path(str(TESTS.parent / "benchmarks" / "gpu_features.py"))

# The device must be there before the first backward pass, and no process can fork after one on it.
# With `gossamer.cli` imported, the server does none.
STARTUP = """
import gc
gc.disable()
import toy_device
toy_device.register()
import gossamer.cli, gossamer.cluster.process.worker, gossamer.launch.local.recipe_run
import torch._dynamo
import gossamer.tasks.text, gossamer.core.process.gc_tuning
gossamer.cli.parser()
gossamer.tasks.text.TextTask().read()
gc.freeze()
gc.set_threshold(gossamer.core.process.gc_tuning.YOUNG_MAX)
gc.enable()
"""


@pytest.fixture
def python_with_device(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[None]:
    """Make `sys.executable` a warm Python in which all processes have the device "toy"."""
    folder = tmp_path_factory.mktemp("toy")
    (folder / "sitecustomize.py").write_text(STARTUP, encoding="utf-8")
    warm_python.install(folder)
    with subprocess.Popen(
        [sys.executable, warm_python.__file__, folder, "--serve"],
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), str(TESTS)])},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as server:
        assert server.stdout is not None
        assert server.stdout.readline() == b"ready\n"
        monkeypatch.setattr(sys, "executable", str(folder / "python"))
        yield


def taking_a_recipe(command: Any, words: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the names of the commands with an argument or option RECIPE."""
    if any("RECIPE" in (given.metavar or given.name.upper()) for given in command.params):
        yield " ".join(words)
    for name, inner in getattr(command, "commands", {}).items():
        yield from taking_a_recipe(inner, (*words, name))


def test_no_command_that_takes_a_recipe_is_left_out() -> None:
    lines = [line for row in BENCHMARK["COMMANDS"] for line in row]
    names = list(taking_a_recipe(cli.parser()))
    assert {"train", "plan time", "reproduce"} <= set(names)
    missing = [name for name in names if not any(line.startswith(f"{name} ") for line in lines)]
    assert not missing, "add them to COMMANDS in benchmarks/gpu_features.py"


@pytest.mark.extended
@pytest.mark.usefixtures("python_with_device")
@pytest.mark.processes
def test_all_of_them_run_on_the_device(tmp_path: Path) -> None:
    failed = BENCHMARK["run_commands"](tmp_path, "toy")
    assert not failed, "\n".join(f"{line}: {output}" for line, output in failed.items())
    simulated = load_file(tmp_path / "trained" / "model.safetensors")
    for run in ("launched", "replayed"):
        model = load_file(tmp_path / run / "model.safetensors")
        assert all(torch.equal(model[name], value) for name, value in simulated.items())
    trained, launched = (
        json.loads((tmp_path / run / "summary.json").read_text("utf-8"))
        for run in ("trained", "launched")
    )
    assert launched["eval_loss"] == trained["eval_loss"]
    first = (tmp_path / "reproduced.jsonl").read_text("utf-8").splitlines()[0]
    assert math.isfinite(json.loads(first)["eval_loss"])


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("train", ["training on"]),
        ("compare --method diloco --method local_sgd", ["training on"]),
        ("launch", ["worker 0 trains on", "worker 1 trains on"]),
        ("train --set train.device=cpu", []),
    ],
)
def test_auto_says_which_device_it_took(
    line: str, said: list[str], folder: Path, gossamer: Callable[..., Any]
) -> None:
    recipe = BENCHMARK["RECIPE"].format(device="auto", method="diloco", steps=1)
    (folder / "auto.toml").write_text(recipe, encoding="utf-8")
    outcome = gossamer(*line.split(), "auto.toml")
    assert outcome.code == 0, outcome.err
    end = ' cpu (PyTorch finds no GPU), as train.device is "auto"'
    lines = sorted(told for told in outcome.err.splitlines() if "train.device" in told)
    assert lines == [start + end for start in said]
