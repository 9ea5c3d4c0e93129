"""Models that save themselves in their own way are saved once, and whole."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from gossamer.cluster.program_model import save_program_model
from gossamer.cluster.storage.read_back import read_back
from gossamer.utils.stored_tensors import StoredTensors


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


def test_the_parts_of_a_split_tensor_are_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    save_file({"0": torch.ones(3), "1": torch.ones(3)}, tmp_path / "model.safetensors")
    monkeypatch.delattr(StoredTensors, "read_into")
    assert read_back(tmp_path, {"experts": torch.ones(2, 3)}, ["experts"]).missing == []
