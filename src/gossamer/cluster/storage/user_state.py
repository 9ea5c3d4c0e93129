"""The file of a worker's checkpoint that holds the objects of `gm.join(state=...)`."""

from __future__ import annotations

from pathlib import Path

from torch import Tensor

from gossamer.utils.stored_tensors import StoredTensors

USER_FILE = "user.safetensors"

RankStates = dict[str, list[Tensor]]
"""The encoded `state_dict` of each object, by its name and by rank."""


def user_tensors(states: RankStates) -> dict[str, Tensor]:
    """Return the tensors of the file."""
    return {f"{name}@{r}": own for name, ranks in states.items() for r, own in enumerate(ranks)}


def read_user_state(checkpoint: Path) -> RankStates:
    """Return the states in a checkpoint's folder, if it has any. Raises `CheckpointError`."""
    states: RankStates = {}
    if (checkpoint / USER_FILE).exists():
        stored = StoredTensors(checkpoint / USER_FILE)
        for key in sorted(stored, key=lambda key: int(key.rpartition("@")[2])):
            states.setdefault(key.rpartition("@")[0], []).append(stored[key])
    return states
