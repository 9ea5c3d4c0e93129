"""A Trainer's data: whether all sites have the same, and loaders that stay outside the order.

A Trainer has no `run.prepare(shard=...)` line, so the sites compare a few of their examples.
"""

from __future__ import annotations

import copy
import hashlib
import itertools
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from gossamer.cluster.join.declaring import declare
from gossamer.cluster.join.loaders.sampling import Sampling, generators_kept, seeded
from gossamer.cluster.join.loaders.streams import length_of
from gossamer.cluster.join.loaders.user_loader import UserLoader
from gossamer.cluster.join.run import Run
from gossamer.cluster.join.site import notify_of_site
from gossamer.membership.protocol import Declaration, Stage
from gossamer.notices import notify

_COMPARED = 16  # examples


def is_shared(run: Run, user: UserLoader) -> bool:
    """Wait for the other sites, and return whether all have this dataset."""
    if run.num_workers == 1:
        return True
    own = Declaration(worker=run.worker, stage=Stage.DATASET, dataset=digest_of(user))
    agreement = declare(own, run._options, run._site).agreement
    is_same = agreement.sites[0].is_shared if agreement.sites else agreement.has_one_dataset
    if is_same is None:  # nobody to compare with; programs up to 0.4.0 have shards and --rounds
        is_same = not run._has_given_rounds
    if not is_same and run._site.is_leader:
        text = (
            "the sites were not found to have the same examples, so each trains on all of its own, "
            "and nobody on those of an absent site; the callback's `shard=True` overrides this. "
            "If these are no shards of one dataset, set train.data_weights"
        )
        notify("own_data", text, severity="info")
    return is_same


def digest_of(user: UserLoader) -> str:
    """Return a hash of a loader's length and of some examples, without their random parts."""
    if isinstance(user.dataset, IterableDataset):
        length, examples = length_of(user.dataset), _read(user, copy.copy(user.dataset), None)
    elif (length := length_of(user.keys)) is None:
        examples = _read(user, user.dataset, [0])
    else:
        sampling = Sampling(user, 0)
        length = sampling.length
        keys = [sampling.key([length * n // _COMPARED], 1, 1) for n in range(_COMPARED)]
        keys = keys if user.loader.batch_sampler is None else [batch[0] for batch in keys]
        read = _read(user, user.dataset, keys * 2)
        pairs = zip(read[:_COMPARED], read[_COMPARED:], strict=True)
        varying = {name for first, again in pairs for name, _ in first.items() ^ again.items()}
        examples = [{name: own[name] for name in own.keys() - varying} for own in read]
    described = length, [sorted(own.items()) for own in examples]
    return hashlib.sha256(repr(described).encode()).hexdigest()


def _read(user: UserLoader, dataset: Any, keys: list[Any] | None) -> list[dict[str, str]]:
    """Return the parts of these examples, or of a stream's first two.

    A dataset that is made for loader processes is read in one: it may open files for itself.
    """
    loader = DataLoader(
        dataset,
        sampler=keys,
        collate_fn=_parts_of,
        num_workers=min(1, user.loader.num_workers),
        worker_init_fn=user.loader.worker_init_fn,
        multiprocessing_context=user.loader.multiprocessing_context,
    )
    with generators_kept():
        return list(itertools.islice(seeded(loader, 0), 2 if keys is None else None))


def _parts_of(value: Any, path: str = "") -> dict[str, str]:
    """Return a hash of each array, text and number in an example, by its path."""
    if is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in fields(value)}
    elif callable(getattr(value, "to_dict", None)):  # a graph, or a row of a table
        value = value.to_dict()
    if isinstance(value, Mapping | list | tuple):
        named = value.items() if isinstance(value, Mapping) else enumerate(value)
        parts = (_parts_of(own, f"{path}/{name}") for name, own in named)
        return {name: digest for part in parts for name, digest in part.items()}
    if isinstance(value, torch.Tensor):
        value = value.detach().to_dense().cpu().real.double().numpy()
    if hasattr(value, "__array_interface__") and not np.asarray(value).dtype.hasobject:
        value = np.asarray(value).tobytes()
    elif isinstance(value, str | int | float):
        value = ascii(value).encode()
    return {path: hashlib.sha256(value).hexdigest()} if isinstance(value, bytes) else {}


def samplers_of(loader: Any) -> list[Any]:
    """Return a loader's samplers, from the outermost on."""
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(loader, name, None)) is not None:
            return [inner, *samplers_of(inner)]
    return []


def shuffle_anew(run: Run, loader: Any, step: int) -> None:
    """Give a loader outside the run's order a seed of its site, and of the step it begins at."""
    if run._state.has_position_of(loader):
        return
    shift = step + (run.worker << 20)
    if shift:
        torch.manual_seed((torch.initial_seed() + shift) % (1 << 63))
    for sampler in samplers_of(loader) if shift else ():
        if hasattr(sampler, "initial_seed"):  # of Accelerate, which adds the epoch to it
            sampler.initial_seed += shift
        elif isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
            generator.manual_seed((generator.initial_seed() + shift) % (1 << 63))
        elif isinstance(getattr(sampler, "seed", None), int):  # sites may divide one permutation
            sampler.seed += step if getattr(sampler, "num_replicas", 1) > run._site.size else shift
    if step and isinstance(getattr(loader, "dataset", None), IterableDataset):
        notify_of_site(
            run._site,
            "data_begins_anew",
            f"this worker resumes at step {step}, and its stream of data begins anew: "
            f"if it has trained before, it does so on the same data again. Keep its position "
            f'with `gm.join(..., state={{"data": stream}})`',
        )
