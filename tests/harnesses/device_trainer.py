"""An ordinary Trainer whose accelerator is the toy device, under the stream sanitizer.

    gossamer launch --attach -- python device_trainer.py FOLDER

`train` knows nothing of Gossamer or the device. Each start of site N adds a line to FOLDER/starts-N
with its state's devices and, if it ends well, writes FOLDER/result-N. A file FOLDER/kill-N has the
site killed once, and FOLDER/full-N lets it run out of memory, when its state is on the device.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import transformers
from torch import Tensor, nn

WIDTH = 192
STEPS = 100
PACE_S = 0.03
WAITING_PACE_S = 1.0  # or the run would end before a site has returned


class Model(nn.Module):
    def __init__(self, on_step: Callable[[], None] = lambda: None) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(8, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 8)
        )
        self._on_step = on_step

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        self._on_step()
        return {"loss": (self.layers(x) - labels).square().mean()}


def examples(count: int, seed: int) -> list[dict[str, Tensor]]:
    points = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return [{"x": x, "labels": x.flip(0)} for x in points]


def held_out_loss(model: Model) -> float:
    """Return the loss of a model on the CPU; predicting zeros gives 1."""
    return model(**torch.utils.data.default_collate(examples(256, seed=1)))["loss"].item()


def sums_of(model: nn.Module) -> dict[str, float]:
    return {name: p.detach().cpu().double().sum().item() for name, p in model.named_parameters()}


def train(model: Model, output: Path) -> None:
    arguments = transformers.TrainingArguments(
        str(output),
        per_device_train_batch_size=4,
        gradient_accumulation_steps=6,
        num_train_epochs=1,
        learning_rate=2e-3,
        optim="adamw_torch",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        dataloader_pin_memory=False,
    )
    transformers.Trainer(model, arguments, train_dataset=examples(24 * STEPS, seed=0)).train()


@contextmanager
def toy_as_accelerator() -> Iterator[Any]:
    """Let Transformers and Accelerate choose the toy device, and yield its sanitizer."""
    import accelerate

    import gossamer.integrations.hugging_face.callback  # `sanitized` needs the modules
    import gossamer.program.joining  # noqa: F401
    import toy_device

    toy_device.register()
    torch.autograd.set_multithreading_enabled(False)
    toy = torch.device("toy", 0)

    def device_of(arguments: Any) -> torch.device:
        arguments._setup_devices  # noqa: B018  # which sets up the processes
        return toy

    with (
        patch.object(transformers.TrainingArguments, "device", property(device_of)),
        patch.object(accelerate.Accelerator, "device", toy),
        patch("torch.accelerator.empty_cache"),
        patch("torch.cuda.graphs._cuda_isCurrentStreamCapturing", bool),
        toy_device.sanitized() as sanitizer,
    ):
        yield sanitizer


def main(folder: Path) -> None:
    sys.path.insert(0, str(Path(__file__).parents[1]))
    site = os.environ["GOSSAMER_WORKER"]
    has_moved = False
    passes = 0

    def note(text: str) -> None:
        with (folder / f"starts-{site}").open("a") as starts:
            starts.write(text)

    def on_step() -> None:
        nonlocal passes
        passes += 1
        time.sleep(WAITING_PACE_S if any(folder.glob("away-*")) else PACE_S)
        if passes == 1:
            (folder / f"away-{site}").unlink(missing_ok=True)
            note("\ncpu")
        if has_moved and (folder / f"kill-{site}").exists():
            (folder / f"kill-{site}").rename(folder / f"away-{site}")
            os.kill(os.getpid(), signal.SIGKILL)
        if has_moved and (folder / f"full-{site}").exists():
            (folder / f"away-{site}").touch()
            raise torch.OutOfMemoryError("toy out of memory")

    with toy_as_accelerator() as sanitizer:
        from gossamer.program.state.parameters import UserParameters

        def move(values: UserParameters, real: Any = UserParameters.move_if_room) -> bool:
            nonlocal has_moved
            if has_moved := real(values):
                note(f">{values.device.type}")
            return has_moved

        torch.manual_seed(0)
        model = Model(on_step)
        with patch.object(UserParameters, "move_if_room", move):
            train(model, folder / f"out-{site}")
    assert next(model.parameters()).device.type == "toy"
    result = {"sums": sums_of(model), "races": dict(sanitizer.races)}
    (folder / f"result-{site}").write_text(json.dumps(result))


def check_run(folder: Path, model_folder: Path, num_sites: int) -> list[list[str]]:
    """Check the sites' weights and `model/`; return the state's devices at each site's starts."""
    from safetensors.torch import load_model

    model = Model()
    load_model(model, model_folder / "model.safetensors")
    assert held_out_loss(model) < 0.05, held_out_loss(model)
    for site in range(num_sites):
        result = json.loads((folder / f"result-{site}").read_text())
        assert result == {"sums": sums_of(model), "races": {}}, (site, result)
    return [(folder / f"starts-{site}").read_text().split() for site in range(num_sites)]


if __name__ == "__main__":
    main(Path(sys.argv[1]))
