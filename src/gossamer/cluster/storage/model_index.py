"""The places of a replica's tensors in a program's saved model, so that they are written once.

A program saves its model in its own way, which may rename, join or transpose tensors. So a place
counts only if a sample of its values is the replica's.
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.cluster.storage.pretrained import saved_places
from gossamer.cluster.storage.value_samples import has_values
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import as_one_call
from gossamer.errors import CheckpointError
from gossamer.training.replica import Replica

Place = Sequence[str]
"""The path of a file within a model's folder, and the name of a tensor in that file."""


class ModelIndex(NamedTuple):
    """The places of all trained parameters or of none, and those of some of `Replica.kept`."""

    parameters: Mapping[str, Place]
    kept: Mapping[str, Place]

    @classmethod
    @as_one_call
    def of(cls, model: Path, replica: Replica) -> ModelIndex:
        """Find a replica's tensors in the folder of its saved model. Raises `CheckpointError`."""
        trained = [name for slot in replica.layout.slots for name in (slot.name, *slot.aliases)]
        places = saved_places(model, [*trained, *replica.kept])

        def place_of(names: Sequence[str], values: Tensor, *, may_cast: bool) -> Place | None:
            beat()
            for file, saved in (places[name] for name in names if name in places):
                if (may_cast or file.fits(saved, values)) and has_values(file, saved, values):
                    return file.path.relative_to(model).as_posix(), saved
            return None

        parameters: dict[str, Place] = {}
        for slot in replica.layout.slots:
            values = replica.parameters[slot.offset : slot.end]
            place = place_of((slot.name, *slot.aliases), values, may_cast=True)
            if place is None:
                parameters = {}
                break
            parameters[slot.name] = place
        kept = {name: place_of([name], own, may_cast=False) for name, own in replica.kept.items()}
        return cls(parameters, {name: place for name, place in kept.items() if place})

    def encoded(self) -> Tensor:
        """Return the index as bytes, to be stored beside tensors."""
        text = json.dumps({"schema_version": 1, **self._asdict()})
        return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)

    @classmethod
    def decoded(cls, stored: Tensor) -> ModelIndex:
        """Return the index that was `encoded`. Raises `CheckpointError`."""
        try:
            fields = json.loads(stored.numpy().tobytes())
            index = cls(fields["parameters"], fields["kept"])
            paths = list(map(Path, index.files()))
        except KeyError, TypeError, ValueError:
            raise CheckpointError("the index of a worker's final model is damaged") from None
        if any(path.is_absolute() or ".." in path.parts for path in paths):
            raise CheckpointError("the index of a worker's final model leads out of its folder")
        return index

    def files(self) -> list[str]:
        """Return the paths of the files that the places are in."""
        return sorted({file for file, _ in (*self.parameters.values(), *self.kept.values())})


def read_place(model: Path, place: Place) -> Tensor:
    """Return the tensor at a place in a model's folder. Raises `CheckpointError`."""
    file, name = place
    stored = StoredTensors(model / file)
    if name not in stored:
        raise CheckpointError(f"{stored.path} has no tensor {name!r}")
    return stored[name]
