"""Reads the workers' vectors from their files, each alone or as their average."""

import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from gossamer.cluster.checkpoints.checkpoint import EVALUATES_ANCHOR, SHARED_MODEL
from gossamer.cluster.model.results import read_summary
from gossamer.cluster.model.selection import read_label
from gossamer.comm.mixing.merge import mean_of, weighted_average
from gossamer.core.files.stored_tensors import StoredTensors, read_values
from gossamer.decoupled.anchored_average import (
    ANCHOR,
    RECORD,
    FinalWeights,
    MergeRecord,
    sample_slices,
)
from gossamer.errors import CheckpointError

Vectors = tuple[Tensor, Tensor, Tensor]  # parameters [P], buffers [B], counters [I]
VECTORS = ("parameters", "buffers", "counters")
_ALL = slice(None)


def read_vectors(path: Path, part: slice = _ALL, *, shared: bool = False) -> Vectors:
    """Return a worker's parameters, or a `part` of them, its buffers and its counters.

    With `shared`, a checkpoint that names a shared model gives that model's parameters.
    Raises `CheckpointError`.
    """
    tensors = _stored_vectors(path)
    name = read_label(path.parent).get(SHARED_MODEL, "") if shared else ""
    return _read_part(tensors, name, part), tensors["buffers"], tensors["counters"]


def _read_part(tensors: StoredTensors, name: str, part: slice) -> Tensor:
    name = name if name in tensors else "parameters"  # a file has equal ones only once
    shape, dtype = tensors.form(name)
    start, stop, _ = part.indices(shape.numel())
    parameters = torch.empty(stop - start, dtype=dtype, device="cpu")
    with tensors.opened() as file:
        read_values(file, tensors.offset(name) + start * dtype.itemsize, parameters)
    return parameters


def _stored_vectors(path: Path) -> StoredTensors:
    tensors = StoredTensors(path)
    if not all(name in tensors for name in VECTORS):
        raise CheckpointError(f"{path} has no {', '.join(n for n in VECTORS if n not in tensors)}")
    return tensors


def num_parameters_in(path: Path) -> int:
    """Return the length of a worker's flat parameters in a file. Raises `CheckpointError`."""
    return _stored_vectors(path).form("parameters")[0].numel()


def has_own_rule(paths: Sequence[Path]) -> bool:
    """Return whether `read_average` differs from the mean of the files' parameters."""
    return any(
        SHARED_MODEL in read_label(path.parent) or RECORD in _stored_vectors(path) for path in paths
    )


def _rounds_of_run(path: Path) -> float:
    """Return the length of the run that has written a worker's file; infinite if unrecorded."""
    label = read_label(path.parent)
    settings = label.get("settings") or label.get("header") or {}  # the latter: a simulation's
    planned = settings.get("train", {}).get("rounds")
    return float(planned or read_summary(path.parent).get("rounds_completed") or math.inf)


def _read_final_model(
    files: Sequence[StoredTensors], part: range, shares: Sequence[float] | None, as_evaluated: bool
) -> Vectors:
    records = [MergeRecord.decoded(file[RECORD]) for file in files]
    labels = [read_label(file.path.parent) for file in files]
    is_anchor = as_evaluated and all(EVALUATES_ANCHOR in label for label in labels)
    own = [
        partial(_read_part, file, ANCHOR if is_anchor else label.get(SHARED_MODEL, ""))
        for file, label in zip(files, labels, strict=True)
    ]
    slices = sample_slices(num_parameters_in(files[0].path))
    num_rounds = max(_rounds_of_run(file.path) for file in files)
    weights = FinalWeights(
        records, shares, lambda m: torch.cat([own[m](s) for s in slices]), num_rounds
    )
    return (
        weights.parameters(own, [partial(_read_part, file, ANCHOR) for file in files], part),
        weighted_average([file["buffers"] for file in files], weights.buffers),
        torch.stack([file["counters"] for file in files]).amax(dim=0),
    )


def read_average(
    paths: Sequence[Path],
    part: slice = _ALL,
    weights: Sequence[float] | None = None,
    *,
    as_evaluated: bool = False,
) -> Vectors:
    """Return the average of the workers' vectors in files; see `read_vectors`.

    The bits are those of `gossamer.runtime.measure.replicas.average`, but one file is read at a
    time: the models of all workers may not fit into memory. Learners' files give their
    `final_model`.

    Args:
        as_evaluated: leave out the unmerged steps, if the learners' evaluations have.
    """
    files = [_stored_vectors(path) for path in paths]
    for file in files:
        if any(file.form(name)[0] != files[0].form(name)[0] for name in VECTORS):
            raise CheckpointError(f"{file.path} is of another model than {paths[0]}")
    if all(RECORD in file for file in files):
        places = range(num_parameters_in(paths[0]))[part]
        return _read_final_model(files, places, weights, as_evaluated)
    first = read_vectors(paths[0], part, shared=True)
    differences, small = torch.zeros_like(first[0]), [first[1:]]
    shares = [weight / max(weights) for weight in weights] if weights else [1.0] * len(paths)
    for path, share in zip(paths[1:], shares[1:], strict=True):
        own = read_vectors(path, part, shared=True)
        differences.add_(own[0] - first[0], alpha=share)
        small.append(own[1:])
    buffers, counters = zip(*small, strict=True)
    parameters = differences.div_(sum(shares)).add_(first[0])
    floats = weighted_average(buffers, weights) if weights else mean_of(buffers)
    return parameters, floats, torch.stack(counters).amax(dim=0)
