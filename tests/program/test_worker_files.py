"""What a worker that trains by a loop of its own leaves: a model by name, and its rounds."""

import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, load_model, save_file
from torch import nn

import gossamer as gm
from gossamer import cli
from gossamer.cluster.model.writing import save_model
from gossamer.cluster.record.journal import Journal
from gossamer.program.state.models import tensors_to_save
from gossamer.report.run_folder import RunFolder
from harnesses.engines import engine_of
from harnesses.joining import coordinator
from harnesses.notices import Notices, noticed


def tied() -> nn.Module:
    """Two layers with one weight, and a frozen buffer."""
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3, bias=False), nn.BatchNorm1d(3))
    model[1].weight = model[0].weight
    return model


def test_tied_weights_are_saved_once_and_loaded(tmp_path: Path) -> None:
    model, other = tied(), tied()
    for _ in range(2):  # the second takes the first one's place
        nn.init.normal_(model[0].weight)
        save_model(tmp_path / "model", model, model.state_dict())
    assert [path.name for path in tmp_path.iterdir()] == ["model"]
    file = tmp_path / "model/model.safetensors"
    assert set(load_file(file)) == set(model.state_dict()) - {"1.weight"}
    load_model(other, file)
    for name, value in model.state_dict().items():
        assert torch.equal(other.state_dict()[name], value), name


class PeftModel(nn.Linear):
    """A model with adapters over a quantised base, whose state dict it cannot load itself."""

    peft_config = ("default",)

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[prefix + "weight.absmax"] = torch.ones(1)

    def save_pretrained(self, save_directory: str, **more: Any) -> None:
        """Write what is given, as PEFT does, or else the model's own."""
        torch.save(more.get("state_dict") or self.state_dict(), Path(save_directory) / "adapter.pt")


def test_adapters_are_saved_from_the_state_that_is_given(tmp_path: Path) -> None:
    model = PeftModel(2, 2)
    state = {name: value + 1 for name, value in model.state_dict().items()}
    save_model(tmp_path / "model", model, state)
    assert torch.equal(torch.load(tmp_path / "model/adapter.pt")["weight"], state["weight"])


class Noted(nn.Linear):
    """A model that keeps a text in its state dict, and writes itself."""

    def get_extra_state(self) -> str:
        return "written by its maker"

    def set_extra_state(self, state: str) -> None:
        assert state == "written by its maker"

    def save_pretrained(self, save_directory: str) -> None:
        torch.save(self.state_dict(), Path(save_directory) / "noted.pt")


def test_a_state_that_is_no_tensor_is_the_models_own(tmp_path: Path) -> None:
    model = Noted(2, 2)
    state = {
        name: value + 1
        for name, value in engine_of(model).values.state_dict(tensors_to_save(model)).items()
    }
    assert set(state) == {"weight", "bias"}
    save_model(tmp_path / "model", model, state)
    assert torch.equal(torch.load(tmp_path / "model/noted.pt")["weight"], state["weight"])


@pytest.mark.parametrize("dtype", [torch.complex64, torch.float8_e4m3fn, torch.uint16])
def test_buffers_of_unusual_types_are_saved(tmp_path: Path, dtype: torch.dtype) -> None:
    model = nn.Linear(2, 2)
    model.register_buffer("table", torch.arange(6.0).view(2, 3).to(dtype))
    save_model(tmp_path / "model", model, model.state_dict())
    table = load_file(tmp_path / "model/model.safetensors")["table"]
    assert table.dtype is dtype
    assert torch.equal(table.view(torch.uint8), model.get_buffer("table").view(torch.uint8))


@pytest.mark.parametrize("dtype", [torch.complex128, torch.float8_e8m0fnu])
def test_a_buffer_of_a_type_that_the_format_lacks_is_converted(
    tmp_path: Path, dtype: torch.dtype
) -> None:
    model, other = nn.Linear(2, 2), nn.Linear(2, 2)
    for one, value in ((model, 4.0), (other, 1.0)):
        one.register_buffer("table", torch.full((3,), value).to(dtype))
    save_model(tmp_path / "model", model, model.state_dict())
    other.load_state_dict(load_file(tmp_path / "model/model.safetensors"))
    tables = [own.get_buffer("table").view(torch.uint8) for own in (model, other)]
    assert torch.equal(*tables)


def one_run(
    folder: Path, rounds: int, out: str, upto: int | None = None, make: Any = tied
) -> nn.Module:
    """Train alone; to the end, or until so many rounds are done."""
    method, model = gm.DiLoCo(inner_steps=2), make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        coordinator(folder, method, workers=1, rounds=rounds) as address,
        gm.join(address, method=method, model=model, optimizer=optimizer, folder=out) as run,
    ):
        while not run.over and (upto is None or run.rounds_completed < upto):
            optimizer.zero_grad()
            loss = model(torch.randn(8, 3)).square().mean()
            loss.backward()
            optimizer.step()
            run.step(loss, num_samples=8)
    return model


class Writes(nn.Sequential):
    """A model that writes itself, unless it cannot."""

    fails = False

    def save_pretrained(self, save_directory: str) -> None:
        if self.fails:
            raise ValueError("GenerationConfig is invalid")
        save_file(self.state_dict(), Path(save_directory) / "own.safetensors")


@pytest.mark.extended
@pytest.mark.parametrize("fails", [False, True])
def test_a_model_that_cannot_save_itself_is_saved_all_the_same(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, fails: bool
) -> None:
    """By the names that it has without compiled parts, which are there again afterwards."""

    def make() -> nn.Module:
        model = Writes(torch.compile(nn.Linear(3, 2), backend="eager"))
        model.fails = fails
        return model

    with noticed("model_not_savable", match="a trial of") if fails else nullcontext():
        model = one_run(tmp_path, 1, str(tmp_path / "out"), make=make)
    file = tmp_path / "out/worker-000/model" / f"{'model' if fails else 'own'}.safetensors"
    assert torch.equal(load_file(file)["0.weight"], model[0].weight)
    assert list(model.state_dict()) == ["0._orig_mod.weight", "0._orig_mod.bias"]
    assert ("`save_pretrained` has failed" in caplog.text) is fails


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:this worker has left the run")
def test_a_worker_that_comes_back_goes_on_with_its_rounds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out"
    one_run(tmp_path, 5, str(out), upto=3)
    metrics = out / "worker-000/metrics.jsonl"
    with metrics.open("a") as file:
        file.write('{"kind": "rou')  # as a kill leaves it
    model = one_run(tmp_path, 5, str(out))
    load_model(saved := tied(), out / "worker-000/model/model.safetensors")
    assert torch.equal(saved[0].weight, model[0].weight)
    rounds = RunFolder(out / "worker-000").events("round")
    assert [event["round"] for event in rounds] == [1, 2, 3, 4, 5]
    assert rounds[-1]["totals"]["samples"] >= 5 * 2 * 8
    times = [event["time_s"] for event in rounds]
    assert times == sorted(times)
    for folder in (out, out / "worker-000"):
        assert cli.run(["report", str(folder), "--json"]) == 0
        (row,) = json.loads(capsys.readouterr().out)["rows"]
        assert row["rounds_done"] == 5 and row["last_train_loss"] == rounds[-1]["train_loss"]
        assert row["time_s"] == times[-1] and row["bytes_sent"] == 0


def test_a_journal_goes_on_whatever_a_message_holds(notices: Notices, tmp_path: Path) -> None:
    """U+2028 ends a line of text, and not one of JSON."""
    for _ in range(2):  # the second reads what the first wrote
        journal = Journal(tmp_path, {})
        journal.on_event("joined", {"round": 0})
        journal.on_event("warning", {"message": "one\u2028two"})
    assert notices.problems == []


def test_a_journal_that_cannot_be_written_is_said_once(notices: Notices, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    journal = Journal(tmp_path / "file/worker-000", {})
    fields: dict[str, Any] = {"message": "before it has a state"}
    journal.on_event("warning", fields)
    assert notices.problems == []
    for _ in range(2):
        journal.on_event("joined", {"round": 3})
    assert len(notices.problems) == 1 and "the run continues without it" in notices.problems[0]
