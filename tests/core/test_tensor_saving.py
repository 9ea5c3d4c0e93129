"""A file of tensors is replaced whole, and needs no copy of them in memory."""

import tracemalloc
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from gossamer.core.files import stored_tensors
from gossamer.core.files.stored_tensors import save_atomically


def test_the_file_has_the_tensors_and_the_usual_permissions(tmp_path: Path) -> None:
    path, other = tmp_path / "model.safetensors", tmp_path / "other"
    weights = torch.arange(1_000_000.0)
    tracemalloc.start()
    save_atomically(path, {"weights": weights})
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    other.touch()
    assert torch.equal(load_file(path)["weights"], weights)
    assert path.stat().st_mode == other.stat().st_mode
    assert peak_bytes < weights.nbytes / 2


def test_a_full_disk_leaves_the_former_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "model.safetensors"
    save_atomically(path, {"weights": torch.ones(2)})
    monkeypatch.setattr(stored_tensors, "save_file", Mock(side_effect=SafetensorError("no space")))
    with pytest.raises(OSError, match=r"cannot write .*model\.safetensors: no space"):
        save_atomically(path, {"weights": torch.zeros(2)})
    assert list(tmp_path.iterdir()) == [path]
    assert load_file(path)["weights"].tolist() == [1, 1]
