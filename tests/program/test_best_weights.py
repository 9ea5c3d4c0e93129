"""A Trainer's best checkpoint becomes the run's model, under whatever names it is stored."""

import json
import os
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import peft
import pytest
import torch
from safetensors.torch import save_file
from transformers import Trainer, TrainingArguments

import gossamer as gm
from gossamer.integrations import GossamerCallback
from gossamer.integrations.hugging_face.best_checkpoint import INDEX, BestWeights
from harnesses import architectures
from harnesses.architectures import ARCHITECTURES, build, held_out_loss
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.notices import noticed

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]


def trainer_of(name: str, model: Any, run: Any, out: Path, **more: Any) -> Trainer:
    settings: dict[str, Any] = {
        "max_steps": 8, "eval_strategy": "steps", "eval_steps": 2, "save_steps": 2,
        "load_best_model_at_end": True, "metric_for_best_model": "loss", "save_only_model": True,
        "per_device_train_batch_size": 2, "learning_rate": 0.03, "lr_scheduler_type": "constant",
        "report_to": "none", "disable_tqdm": True, "use_cpu": True,
    }  # fmt: skip
    rows = ARCHITECTURES[name].rows
    arguments = TrainingArguments(str(out), **settings | more)
    return Trainer(model, arguments, None, rows(0), rows(1), callbacks=[GossamerCallback(run)])


def losses_of(trainer: Trainer) -> dict[int, float]:
    logs = trainer.state.log_history
    return {entry["step"]: entry["eval_loss"] for entry in logs if "eval_loss" in entry}


def train_together(name: str, folder: Path, workers: int = 2) -> list[Trainer]:
    method = gm.DiLoCo(inner_steps=4)
    models = [build(name) for _ in range(workers)]
    building = threading.Lock()  # Accelerate's state is global
    built = threading.Barrier(workers, timeout=PATIENCE_S)

    def train(worker: int) -> Trainer:
        run = gm.join(address, worker=worker, folder=folder / "run")
        with building:
            trainer = trainer_of(name, models[worker], run, folder / f"out-{worker}")
        built.wait()
        trainer.train()
        return trainer

    folder.mkdir(exist_ok=True)
    with (
        coordinator_and_syncers(folder, method, workers=workers, rounds=None) as address,
        ThreadPoolExecutor(workers) as threads,
    ):
        return list(threads.map(train, range(workers), timeout=PATIENCE_S))


def folders_of(trainers: list[Trainer], folder: Path) -> list[str]:
    models = sorted(map(str, folder.glob("run/worker-*/model")))
    return [*models, *(str(trainer.state.best_model_checkpoint) for trainer in trainers)]


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[list[Trainer], list[float]]]:
    """Give each architecture's Trainers, and the losses that one new process finds in its files."""
    root = tmp_path_factory.mktemp("architectures")
    with warnings.catch_warnings(action="ignore"):
        trainers = {name: train_together(name, root / name) for name in ARCHITECTURES}
    folders = {name: folders_of(trainers[name], root / name) for name in trainers}
    words = [f"{name}={folder}" for name in folders for folder in folders[name]]
    paths = [str(Path(architectures.__file__).parents[1]), *sys.path]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths), "HF_HUB_OFFLINE": "1"}
    command = [sys.executable, "-m", architectures.__name__, *words]
    losses = json.loads(subprocess.check_output(command, env=environment).splitlines()[-1])
    return {name: (trainers[name], [losses[own] for own in folders[name]]) for name in trainers}


@pytest.mark.processes
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_a_new_process_loads_the_best_checkpoint_and_the_model_with_the_reported_loss(
    runs: Any, name: str
) -> None:
    trainers, loaded = runs[name]
    best = min(loss for trainer in trainers for loss in losses_of(trainer).values())
    assert losses_of(trainers[0])[8] > 1.05 * best
    reported = [trainer.state.best_metric for trainer in trainers]
    in_memory = [held_out_loss(name, trainer.model) for trainer in trainers]
    assert len(loaded) == 4
    assert [*reported, *in_memory, *loaded] == pytest.approx([best] * 8, rel=5e-3)


def test_alone_the_best_weights_have_the_trained_layers_beside_an_adapter(tmp_path: Path) -> None:
    model = peft.get_peft_model(build("bert"), peft.LoraConfig(r=2, target_modules=["value"]))
    model.get_base_model().classifier.requires_grad_(True)
    trainer = trainer_of("bert", model, gm.join(folder=tmp_path), tmp_path / "out")
    trainer.train()
    losses = losses_of(trainer)
    assert losses[8] > 1.01 * min(losses.values())
    saved = peft.PeftModel.from_pretrained(build("bert"), tmp_path / "worker-000/model")
    assert held_out_loss("bert", saved) == pytest.approx(min(losses.values()), rel=1e-5)


def test_the_reported_metric_is_of_a_step_that_was_saved(tmp_path: Path, monkeypatch: Any) -> None:
    """The best evaluation is at step 6, and the Trainer saves steps 4 and 8."""

    def evaluate(trainer: Trainer, *given: Any, **named: Any) -> dict[str, float]:
        seen[trainer.state.global_step] = held_out_loss("vit", trainer.model)
        return {"eval_loss": 1.0 + abs(trainer.state.global_step - 5.9)}

    seen: dict[int, float] = {}
    monkeypatch.setattr(Trainer, "evaluate", evaluate)
    with (
        coordinator_and_syncers(tmp_path, gm.DiLoCo(inner_steps=4), workers=1, rounds=None) as at,
    ):
        run = gm.join(at, folder=tmp_path / "run")
        trainer = trainer_of("vit", build("vit"), run, tmp_path / "out", save_steps=4)
        trainer.train()
    assert trainer.state.best_metric == pytest.approx(2.9)
    assert held_out_loss("vit", trainer.model) == pytest.approx(seen[4], rel=5e-3)


@pytest.mark.parametrize(("name", "loads"), [("llama", True), ("mixtral", False)])
def test_a_checkpoint_without_an_index_is_loaded_whole_or_left_alone(
    tmp_path: Path, monkeypatch: Any, name: str, loads: bool
) -> None:
    monkeypatch.setattr(BestWeights, "_write_index", lambda *_: None)
    with noticed(*([] if loads else ["best_checkpoint_not_loaded"])):
        (trainer,) = train_together(name, tmp_path, workers=1)
    losses = losses_of(trainer)
    model, checkpoint = (
        held_out_loss(name, type(trainer.model).from_pretrained(folder))
        for folder in folders_of([trainer], tmp_path)
    )
    assert not list(tmp_path.rglob(INDEX))
    assert checkpoint == pytest.approx(min(losses.values()), rel=5e-3)
    assert model == pytest.approx(checkpoint if loads else losses[8], rel=5e-3)


def test_tensors_that_differ_in_one_value_are_not_confused(tmp_path: Path) -> None:
    """As are experts that began as copies, or tables of which few rows have been trained."""
    best = {name: torch.zeros(64, 64) for name in ("first", "second", "unsaved")}
    for number, tensor in enumerate(best.values()):
        tensor[0, 1] = number
    model = torch.nn.ParameterDict({name: tensor.clone() for name, tensor in best.items()})
    renamed = {"b": best["first"], "a": best["second"]}
    trainer = Mock(
        model=model,
        optimizer=torch.optim.SGD(model.parameters()),
        is_deepspeed_enabled=False,
        state=Mock(best_model_checkpoint=str(tmp_path), best_metric=0.5),
        save_model=lambda folder: save_file(renamed, folder / "model.safetensors"),
    )
    with ExitStack() as hooks:
        weights = BestWeights(SimpleNamespace(hooks=hooks), trainer)  # type: ignore[arg-type]
        trainer.save_model(tmp_path)
    for parameter in model.parameters():
        parameter.data += 1
    assert weights.load() == (0.5, [])
    torch.testing.assert_close(dict(model.state_dict()), best, rtol=0, atol=0)
