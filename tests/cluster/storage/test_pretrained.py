"""The search for a program's tensor in the folder of its saved models."""

from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import save_file

from gossamer.cluster.model import pretrained
from gossamer.cluster.model.pretrained import saved_places, saved_tensor
from gossamer.core.files.run_files import EMA_WEIGHTS
from gossamer.errors import CheckpointError


@pytest.mark.parametrize("part", ["", "generator"])
def test_a_tensor_is_the_models_and_never_its_emas(tmp_path: Path, part: str) -> None:
    model = tmp_path / part
    (model / EMA_WEIGHTS).mkdir(parents=True)
    save_file({"weight": torch.ones(2)}, model / "model.safetensors")
    averages = {"weight": torch.zeros(2), "bias": torch.zeros(2)}
    save_file(averages, model / EMA_WEIGHTS / "model.safetensors")
    prefix = f"{part}." if part else ""
    assert saved_tensor(tmp_path, f"{prefix}weight").tolist() == [1, 1]
    with pytest.raises(CheckpointError, match="has no tensor"):
        saved_tensor(tmp_path, f"{prefix}bias")


def test_a_list_of_parameters_is_found_in_one_search(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tensors = {str(index): torch.ones(1) for index in range(10)}
    save_file(tensors, tmp_path / "model.safetensors")
    search = Mock(wraps=pretrained.tensor_files)
    monkeypatch.setattr(pretrained, "tensor_files", search)
    assert saved_places(tmp_path, tensors).keys() == tensors.keys()
    search.assert_called_once()
