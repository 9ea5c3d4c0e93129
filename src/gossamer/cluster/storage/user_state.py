"""The file of a worker's checkpoint that holds the objects of `gm.join(state=...)`."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import safetensors.torch
from torch import Tensor

from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import STATE_COPY_BYTES

USER_FILE = "user.safetensors"
# States that are no user's object.
GENERATORS = "gossamer.generators"
SHARDS = "gossamer.shards"
_CHEAP_BYTES = 16 << 20

RankStates = dict[str, list[Tensor]]
"""The encoded `state_dict` of each object, by its name and by rank."""


@dataclass(frozen=True)
class StateSource:
    """The source from which a worker's objects and generators continue.

    Args:
        checkpoint: the folder of one of its own.
        copy: a result of `small_copy`, if it is newer than the checkpoint.
        has_donor: the model is another worker's, and may have been trained beyond the checkpoint.
    """

    checkpoint: Path | None = None
    copy: bytes = b""
    has_donor: bool = False

    def read(self) -> tuple[RankStates, str | None]:
        """Return the states, and their origin for messages. Raises `CheckpointError`."""
        saved = {} if self.checkpoint is None else read_user_state(self.checkpoint)
        if self.copy:
            try:
                origin = f"the last round's copy (at most {STATE_COPY_BYTES >> 10} KiB)"
                return saved | _by_rank(safetensors.torch.load(self.copy)), origin
            except (safetensors.SafetensorError, ValueError) as error:
                notify("state_not_restored", f"the copy of `state=` is damaged: {error}")
        return saved, None if self.checkpoint is None else str(self.checkpoint)


def is_small(states: RankStates) -> bool:
    """Return whether taking these states in each round costs next to nothing."""
    return sum(len(own) for ranks in states.values() for own in ranks) <= _CHEAP_BYTES


def small_copy(states: RankStates) -> bytes:
    """Return the smallest objects that fit into `STATE_COPY_BYTES`; empty if there are none."""
    sizes = {name: sum(map(len, ranks)) for name, ranks in states.items() if name != GENERATORS}
    small = {}
    room = STATE_COPY_BYTES
    for name in sorted(sizes, key=sizes.__getitem__):
        room -= sizes[name] + len(name) * len(states[name])
        if room >= 0:
            small[name] = [own.clone() for own in states[name]]
    return safetensors.torch.save(user_tensors(small)) if sizes.keys() - {SHARDS} else b""


def user_tensors(states: RankStates) -> dict[str, Tensor]:
    """Return the tensors of the file."""
    return {f"{name}@{r}": own for name, ranks in states.items() for r, own in enumerate(ranks)}


def read_user_state(checkpoint: Path) -> RankStates:
    """Return the states in a checkpoint's folder, if it has any. Raises `CheckpointError`."""
    path = checkpoint / USER_FILE
    return _by_rank(StoredTensors(path)) if path.exists() else {}


def has_objects(checkpoint: Path) -> bool:
    """Return whether a checkpoint has states of `state=`. Raises `CheckpointError`."""
    path = checkpoint / USER_FILE
    keys = StoredTensors(path) if path.exists() else ()
    return any(not key.startswith((GENERATORS, SHARDS)) for key in keys)


def _by_rank(stored: Mapping[str, Tensor]) -> RankStates:
    states: RankStates = {}
    for key in sorted(stored, key=lambda key: int(key.rpartition("@")[2])):
        states.setdefault(key.rpartition("@")[0], []).append(stored[key])
    return states
