"""The recipe that the tests of the cluster's commands share."""

from pathlib import Path

import pytest

RECIPE = """
seed = 5
[task]
model = "llama-nano"
eval_sequences = 4
probe_sequences = 1
[train]
workers = 2
rounds = 3
batch_size = 1
sequence_length = 16
[method]
name = "diloco"
inner_steps = 4
[measure]
every = 1
[run]
world = "cluster"
threads = 1
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder to work in, with a recipe `r.toml`."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "r.toml").write_text(RECIPE)
    return tmp_path
