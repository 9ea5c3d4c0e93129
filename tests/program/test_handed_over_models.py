"""A new process loads a run's `model/` as the last lines advise, and gets the program's outputs."""

import io
import os
import shutil
import sqlite3
import subprocess
import sys
import warnings
from contextlib import closing, redirect_stderr
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from textwrap import dedent
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import gossamer as gm
from gossamer.cli.ending import note_results
from gossamer.cluster.model.loading import loading_code
from gossamer.cluster.outcome import Outcome
from gossamer.launch.results import export_newest, write_results
from gossamer.launch.sites.coordinator_results import STORE_FILE, write_beside_coordinator
from gossamer.report.exporting import export_run
from harnesses import model_kinds
from harnesses.joining import coordinator
from harnesses.model_kinds import KINDS, base_of, follow_advice
from harnesses.notices import noticed

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.filterwarnings("ignore")]

METHOD = gm.DiLoCo(inner_steps=2)
# timm requires torchvision, which has no build on PyPI for a CPU build of PyTorch.
NAMES = [name for name in KINDS if name != "timm" or find_spec("timm")]


def step(model: Any, name: str, optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad()
    (KINDS[name].outputs(model.train()) - 1).square().mean().backward()
    optimizer.step()


def outputs_of(model: Any, name: str) -> torch.Tensor:
    return KINDS[name].outputs(model.eval()).detach()


def train(name: str, run_folder: Path, *, rounds: int = 1, at_step: Any = None) -> tuple[Any, Any]:
    model = KINDS[name].adapt(base_of(name))
    optimizer = torch.optim.Adam([own for own in model.parameters() if own.requires_grad], 0.02)
    with coordinator(run_folder, METHOD, workers=1, rounds=rounds, linger_s=0.0) as address:
        run = gm.join(
            address, model=model, optimizer=optimizer, folder=run_folder, checkpoint_every=1
        )
        for _ in run.steps(2 * rounds):
            step(model, name, optimizer)
            run.step()
            if at_step is not None:
                at_step(model, run)
    return model, run


def advice_at_end(run_folder: Path) -> str:
    """End a run as a launcher does, and return the code among its last lines."""
    results = write_results(run_folder, {}, partial(export_newest, run_folder))
    with redirect_stderr(io.StringIO()) as console:
        note_results(results)
    return dedent(console.getvalue().partition("load it in Python:\n")[2])


@pytest.fixture(scope="module")
def loaded(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[tuple[str, str], Any]]:
    """Train each kind, and let one new process load all; give the folder and the right outputs."""
    root = tmp_path_factory.mktemp("kinds")
    expected = {}
    with warnings.catch_warnings(action="ignore"):
        for name in NAMES:
            run_folder = root / name / "run"
            model, run = train(name, run_folder)
            expected[name, "final"] = outputs_of(model, name)
            first_end = shutil.copytree(run_folder, root / name / "first-end")
            (root / name / "advice-final.py").write_text(advice_at_end(first_end))
            step(model, name, torch.optim.Adam(model.parameters(), 0.02))
            run.keep_model()
            expected[name, "kept"] = outputs_of(model, name)
            (root / name / "advice-kept.py").write_text(advice_at_end(run_folder))
    paths = [str(Path(model_kinds.__file__).parents[1]), *sys.path]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths), "HF_HUB_OFFLINE": "1"}
    subprocess.run([sys.executable, "-m", model_kinds.__name__, root], check=True, env=environment)
    return root, expected


@pytest.mark.parametrize("ending", ["final", "kept"])
@pytest.mark.parametrize("name", KINDS)
def test_a_new_process_loads_the_model_as_advised(loaded, name: str, ending: str) -> None:
    if name not in NAMES:
        pytest.skip(f"{name} is not installed")
    root, expected = loaded
    error = root / name / f"advice-{ending}.error"
    assert not error.exists(), error.read_text()
    outputs = load_file(error.with_suffix(".safetensors"))["outputs"]
    torch.testing.assert_close(outputs, expected[name, ending])
    assert not torch.allclose(expected[name, "final"], expected[name, "kept"], atol=1e-3)


@pytest.mark.parametrize("name", ["diffusers-add-adapter", "transformers-injected", "peft"])
def test_a_frozen_base_is_written_nowhere(loaded, name: str) -> None:
    folder = loaded[0] / name / "run"
    files = [*folder.glob("**/model/*.safetensors"), *folder.glob("*/template/*.safetensors")]
    assert len(files) == 3
    assert all("lora_" in stored for file in files for stored in load_file(file))


def test_only_what_a_class_cannot_load_gets_a_file_of_its_own(loaded) -> None:
    files = loaded[0].glob("*/run/model/other_weights.safetensors")
    layers = {file.parts[-4]: {name.split(".")[0] for name in load_file(file)} for file in files}
    assert layers == {
        "transformers-added-head": {"value_head"},
        "short-state-dict-saved": {"adapter"},
    }


@pytest.mark.parametrize("name", ["peft-and-layer", "peft-tied", "sentence-transformers"])
def test_an_earlier_round_loads_in_the_same_way(tmp_path: Path, name: str) -> None:
    seen = {}

    def note(model: Any, run: Any) -> None:
        seen.setdefault(run.rounds_completed, outputs_of(model, name))

    train(name, tmp_path, rounds=3, at_step=note)
    export_run(tmp_path, tmp_path / "earlier", which=2)
    advice = "\n".join(loading_code(tmp_path / "earlier"))
    torch.testing.assert_close(follow_advice(name, advice), seen[2])


def test_a_layer_that_was_trained_and_then_frozen_is_saved(tmp_path: Path) -> None:
    def freeze(model: Any, run: Any) -> None:
        model.get_base_model().model.layers[0].mlp.requires_grad_(False)

    name = "peft-and-layer"
    model, _ = train(name, tmp_path, at_step=freeze)
    torch.testing.assert_close(
        follow_advice(name, advice_at_end(tmp_path)), outputs_of(model, name)
    )


def deliver(run_folder: Path) -> None:
    shutil.copytree(run_folder / "worker-000", run_folder / "delivered/worker-000")


def test_a_second_ending_replaces_the_model_that_the_first_has_delivered(tmp_path: Path) -> None:
    first, _ = train("plain", tmp_path)
    deliver(tmp_path)
    advice_at_end(tmp_path)
    second, _ = train("plain", tmp_path, rounds=2)
    outputs = follow_advice("plain", advice_at_end(tmp_path))
    torch.testing.assert_close(outputs, outputs_of(second, "plain"))
    assert not torch.allclose(outputs, outputs_of(first, "plain"), atol=1e-3)


def test_a_coordinator_does_not_present_an_earlier_delivery_as_the_model(tmp_path: Path) -> None:
    site: Any = SimpleNamespace(folder=tmp_path, file=SimpleNamespace(settings=None))
    site.options = SimpleNamespace(recipe=None)

    def end_beside_coordinator() -> Path | None:
        with (
            closing(sqlite3.connect(tmp_path / "run.sqlite")) as store,
            closing(sqlite3.connect(tmp_path / STORE_FILE)) as copy,
        ):
            store.backup(copy)
        results = write_beside_coordinator(site, Outcome("finished"))
        assert results is not None
        return results.model

    train("plain", tmp_path)
    deliver(tmp_path)
    assert end_beside_coordinator() == tmp_path / "model"
    second, _ = train("plain", tmp_path, rounds=2)  # whose model stays at its site
    with noticed("model_outdated"):
        assert end_beside_coordinator() is None
    shutil.rmtree(tmp_path / "delivered")
    deliver(tmp_path)
    advice = "\n".join(loading_code(end_beside_coordinator()))
    torch.testing.assert_close(follow_advice("plain", advice), outputs_of(second, "plain"))


def test_the_advice_names_each_of_several_models_and_other_tensors(tmp_path: Path) -> None:
    models = {"a-1": nn.Linear(2, 2), "2": nn.Linear(2, 2)}
    scale = nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([*nn.ModuleDict(models).parameters(), scale], 0.1)
    with coordinator(tmp_path, METHOD, workers=1, rounds=1, linger_s=0.0) as address:
        run = gm.join(address, model=models, optimizer=optimizer, folder=tmp_path)
        for _ in run.steps(2):
            (scale * models["2"](models["a-1"](torch.ones(2)))).sum().backward()
            optimizer.step()
            run.step()
    variables: dict[str, Any] = {"a_1": nn.Linear(2, 2), "model_2": nn.Linear(2, 2)}
    exec(advice_at_end(tmp_path), variables)
    assert variables["a_1"].weight.equal(models["a-1"].weight)
    assert variables["model_2"].weight.equal(models["2"].weight)
    assert variables["outside_model"]["0"].equal(scale)
