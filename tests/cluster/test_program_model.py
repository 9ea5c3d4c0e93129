"""Models that save themselves in their own way are saved once, and whole."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from gossamer.cluster.model.pretrained import saved_tensor
from gossamer.cluster.model.program_model import save_program_model
from gossamer.cluster.model.read_back import read_back
from gossamer.core.files.stored_tensors import StoredTensors


class Pickling(nn.Sequential):
    """It saves the layers from `first` on with `torch.save`."""

    config: dict[str, int] = {}

    def __init__(self, first: int = 0) -> None:
        super().__init__(nn.Linear(64, 64), nn.Linear(64, 64))
        self.first = first

    def save_pretrained(self, folder: str) -> None:
        torch.save([layer.state_dict() for layer in list(self)[self.first :]], f"{folder}/model.pt")


def others_of(model: nn.Module, out: Path) -> list[str]:
    state = dict(model.state_dict())
    return save_program_model(out, model, state, state).others


def test_weights_in_another_format_are_added_only_if_the_files_are_too_small(tmp_path: Path):
    assert others_of(Pickling(), tmp_path / "whole") == []
    assert "0.weight" in others_of(Pickling(first=1), tmp_path / "half")


def test_no_error_of_a_constructor_costs_the_model(tmp_path: Path):
    class NeedsMore(Pickling):
        @classmethod
        def from_config(cls, config: Any) -> None:
            raise ZeroDivisionError

    assert others_of(NeedsMore(), tmp_path / "model") == []
    assert (tmp_path / "model/model.pt").is_file()


def test_a_stale_tensor_under_the_right_name_is_added(tmp_path: Path):
    class Stale(Pickling):
        def save_pretrained(self, folder: str) -> None:
            tensors = self.state_dict() | {"1.weight": torch.zeros(64, 64)}
            save_file(tensors, f"{folder}/model.safetensors")

    model = Stale()
    assert others_of(model, tmp_path / "model") == ["1.weight"]
    assert saved_tensor(tmp_path / "model", "1.weight").equal(model[1].weight)


def test_a_cast_tensor_is_found_whatever_its_values(tmp_path: Path):
    given = {"matrix": torch.randn(9, 9).T, "nan": torch.tensor(torch.nan), "none": torch.ones(0)}
    cast = {name: tensor.half().contiguous() for name, tensor in given.items()}
    save_file(cast, tmp_path / "model.safetensors")
    assert read_back(tmp_path, given, given).missing == []


@pytest.mark.parametrize(
    ("experts", "missing"), [((0, 1, 2), ["head"]), ((0, 2), ["experts", "head"])]
)
def test_an_omitted_tensor_is_told_from_split_ones(
    tmp_path: Path, experts: tuple[int, ...], missing: list[str]
):
    given = {"experts": torch.randn(3, 4, 8), "head": torch.randn(5)}
    parts = {str(index): given["experts"][index].bfloat16() for index in experts}
    save_file(parts, tmp_path / "model.safetensors")
    assert read_back(tmp_path, given, given).missing == missing


def test_the_parts_of_a_split_tensor_are_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    save_file({"0": torch.ones(3), "1": torch.ones(3)}, tmp_path / "model.safetensors")
    monkeypatch.delattr(StoredTensors, "read_into")
    assert read_back(tmp_path, {"experts": torch.ones(2, 3)}, ["experts"]).missing == []
