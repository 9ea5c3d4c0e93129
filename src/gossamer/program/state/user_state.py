"""Lets each rank resume its own state: the objects passed as `state=`, and its global RNGs.

Such state, for example a data loader's position, differs between ranks, so a restarted worker
cannot copy it from another worker. Each rank's state is encoded without pickle, gathered on rank 0
for the checkpoint, and scattered again when the worker resumes.

Sites that run the same program must draw different random numbers, and a restarted site must
continue its sequence. So the RNGs of PyTorch, NumPy and Python are saved in checkpoints, and
reseeded for each epoch or round. Each new seed is derived from the RNG state with which the program
entered the run. Ranks that began with equal RNGs, as tensor-parallel ones do, therefore stay equal,
and other ranks stay different.
"""

import random
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from gossamer.cluster.checkpoints.user_state import (
    GENERATORS,
    SHARDS,
    RankStates,
    StateSource,
    decode_state,
    encode_state,
)
from gossamer.core.private import set_private
from gossamer.core.seeding import derive_seed
from gossamer.errors import ConfigError
from gossamer.program.loaders import PreparedLoader
from gossamer.program.loaders.streams import length_of
from gossamer.program.ranks.site import Site, local_part, notify_of_site
from gossamer.training.devices import Generators

_in_use: weakref.WeakSet[GlobalGenerators] = weakref.WeakSet()
_OF_OTHER_SHARD = "its position is in another shard of the data"
_FAILURES = (
    AssertionError,
    AttributeError,
    LookupError,
    RuntimeError,
    StopIteration,
    TypeError,
    ValueError,
)


class GlobalGenerators:
    """Saves, restores and seeds the global RNGs of PyTorch, NumPy and Python.

    While several sites run in one process they share the RNGs, so none restores or seeds them.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._torch = Generators(device)
        self._stream: list[int | str] = []
        self._restart: tuple[int | str, ...] = ()
        first = self.state_dict()
        states = [state.numpy().tobytes() for state in first["torch"]]
        states += [repr(first[name]).encode() for name in ("numpy", "python")]
        self._roots = [zlib.crc32(state) for state in states]
        _in_use.add(self)

    def close(self) -> None:
        """Stop managing the global RNGs, so that another site in this process can."""
        _in_use.discard(self)

    def state_dict(self) -> dict[str, Any]:
        """Return the global RNGs' states, with the device type and the current seed's name."""
        return {
            "torch": self._torch.states(),
            "numpy": np.random.get_state(legacy=False),
            "python": random.getstate(),
            "device": self._device.type,
            "stream": (self._stream, self._restart),
        }

    def restore(self, state: Mapping[str, Any]) -> bool:
        """Restore the global RNGs from a `state_dict`, and return whether that was done.

        It is not done if the state is from another device type, or other sites share the process.
        """
        if state["device"] != self._device.type or len(_in_use) > 1:
            return False
        self._torch.restore(state["torch"])
        np.random.set_state(state["numpy"])
        random.setstate(state["python"])
        self._stream, self._restart = state["stream"]
        return True

    def begin_stream(self, *name: int | str) -> None:
        """Reseed the global RNGs from `name`, which identifies a part of the run such as an epoch.

        If the RNGs are already in that part, as after a restore, they continue unchanged.
        """
        if list(name) != self._stream:
            self._seed(*name, *self._restart)
        self._stream, self._restart = list(name), ()

    def restart(self, *name: int) -> None:
        """Reseed the global RNGs from `name`, after a restart that could not restore their states.

        `name` also enters the seed of the next `begin_stream`, as the site may have drawn that
        stream's numbers before the restart.
        """
        self._restart = ("restart", *name)
        self._seed(*self._restart)

    def _seed(self, *name: int | str) -> None:
        if len(_in_use) > 1:
            return
        *of_torch, of_numpy, of_python = (derive_seed(root, *name) for root in self._roots)
        self._torch.seed_each(of_torch)
        np.random.seed(of_numpy % 2**32)
        random.seed(of_python)


class Stateful(Protocol):
    """An object whose state can be saved, as in `torch.distributed.checkpoint`."""

    def state_dict(self) -> Any:
        """Return the state."""

    def load_state_dict(self, state_dict: Any, /) -> object:
        """Continue from a state."""


class UserState:
    """Saves and restores each rank's `state=` objects and global RNGs.

    All ranks of a site call its methods together, in the training thread.

    Attributes:
        generators: the global RNGs; set when the run starts.
        num_shards: `Run.num_workers` if the program shards its own data; None if the run does.
    """

    generators: GlobalGenerators | None = None
    num_shards: int | None = None

    def __init__(self, site: Site) -> None:
        self.objects: dict[str, Stateful] = {}
        self._site = site
        # Restored states, until the next step: a loader reports its old one until it is iterated.
        self._loaded: dict[str, Tensor] = {}
        self._first: dict[str, Tensor] = {}  # initial states of loaders not yet seen to advance
        self._places: dict[tuple[str, str], Callable[[Tensor], Tensor]] = {}  # by name and path
        self._has_stepped = False

    def add(self, given: Mapping[str, Stateful]) -> None:
        """Register stateful objects by name, replacing any of the same name.

        Raises `ConfigError` for an object without `state_dict` and `load_state_dict`.
        """
        if not isinstance(given, Mapping) or not all(isinstance(name, str) for name in given):
            raise ConfigError(
                f'state: give objects by name, such as {{"data": loader}}; got {given!r:.60}'
            )
        for name, stateful in given.items():
            if not all(hasattr(stateful, needed) for needed in ("state_dict", "load_state_dict")):
                raise ConfigError(
                    f"state[{name!r}]: needs `state_dict` and `load_state_dict`, as torchdata's "
                    f"StatefulDataLoader has them; got {type(stateful).__name__}"
                )
        self.objects = dict(sorted({**self.objects, **given}.items()))

    def loaders(self) -> list[Stateful]:
        """Return the `state=` objects that are data loaders or other iterables of data."""
        return [stateful for stateful in self.objects.values() if _is_loader(stateful)]

    def has_position_of(self, loader: object) -> bool:
        """Return whether a loader's position is checkpointed: it or its dataset is in `state=`."""
        if loader is None or any(loader is stateful for stateful in self.objects.values()):
            return loader is not None
        return self.has_position_of(getattr(loader, "dataset", None))

    def check(self) -> None:
        """Raise `ConfigError` on all ranks if the `state=` objects of any cannot be serialized.

        The ranks must also use the same names. The loaders' initial states are recorded.
        """
        names = list(self.objects)
        first = self._site.broadcast(lambda: {"names": names})["names"]
        if self._site.sum([names != first])[0]:
            raise ConfigError(f"state: give the same names on all ranks; rank 0 has {first}")
        for name, stateful in self.objects.items():
            encoded = self._encoded(name)
            if _is_loader(stateful):
                self._first[name] = encoded

    def stepped(self) -> None:
        """Record that a training step has run, so the states restored before it are out of date."""
        self._has_stepped = True
        self._loaded.clear()

    def take(self) -> RankStates:
        """Serialize every rank's `state=` objects and RNGs, and return the bytes on rank 0.

        Raises `ConfigError` on all ranks if a state cannot be serialized.
        """
        states = {}
        for name in self.objects:
            encoded = self._loaded[name] if name in self._loaded else self._encoded(name)
            states[name] = self._site.collect(encoded)
            if self._has_stepped and name in self._first and self._first.pop(name).equal(encoded):
                notify_of_site(
                    self._site,
                    "state_unchanged",
                    f"state[{name!r}] is as it was before the first step, so a restart would read "
                    f"its data from the start. If a loader's processes read copies of it, give "
                    f"`state=` that loader, as a StatefulDataLoader of torchdata",
                )
        if self.generators is not None:
            states[GENERATORS] = self._site.collect(encode_state(self.generators.state_dict()))
            states[SHARDS] = [encode_state({"count": self.num_shards, "lengths": self._lengths()})]
        return states

    def load(self, source: StateSource, stream: Sequence[int] = ()) -> None:
        """Restore each rank's `state=` objects and global RNGs from their saved states.

        Args:
            source: where to read the states; only rank 0's `source` and `stream` are used.
            stream: values to derive new seeds from, if the saved RNG states do not fit the model.

        Raises `ConfigError` on all ranks if an object rejects its state.
        """
        states, origin = source.read()
        shards = decode_state(states.pop(SHARDS)[0]) if SHARDS in states else {}
        rng_states = states.pop(GENERATORS, ())
        lengths = self._lengths()
        local_plan = {
            "origin": origin,
            "shards": shards.get("count"),
            "resliced": [k for k, n in shards.get("lengths", {}).items() if lengths.get(k) != n],
            "goes_on": len(rng_states) == self._site.size and not source.has_donor,
            "stream": list(stream),
        }
        plan = self._site.broadcast(local_plan.copy)
        is_resized = self.num_shards is not None and plan["shards"] not in (None, self.num_shards)
        if is_resized:
            notify_of_site(
                self._site,
                "shards_changed",
                f"the run has {self.num_shards} workers in place of {plan['shards']}: if this "
                f"program divides its data by `run.num_workers`, its shards have changed, so this "
                f"epoch repeats some examples and skips others. `run.prepare(loader)` avoids that",
            )
        self._load_objects(states, plan["origin"], plan["resliced"] if is_resized else None)
        if self.generators is not None:  # last, as restoring a loader draws random numbers
            saved = decode_state(self._site.hand_out(rng_states)) if plan["goes_on"] else None
            if saved is None or not self.generators.restore(saved):
                self.generators.restart(*plan["stream"])

    def loader_length(self) -> int | None:
        """Return the number of batches in the only loader of `state=`; None if unknown."""
        return next(iter(self._lengths().values()), None) if len(self.loaders()) == 1 else None

    def _lengths(self) -> dict[str, int]:
        """Return the lengths of the loaders that have one."""
        lengths = {name: length_of(held) for name, held in self.objects.items() if _is_loader(held)}
        return {name: length for name, length in lengths.items() if length is not None}

    def _load_objects(
        self, states: RankStates, source: str | None, resliced: Sequence[str] | None
    ) -> None:
        """Restore the `state=` objects, and warn of each one that cannot be restored.

        Args:
            source: the states' origin, for messages; None if there is no checkpoint.
            resliced: the loaders whose length has changed with the number of workers; None if that
                number is unchanged.
        """
        num_ranks = self._site.broadcast(
            lambda: {name: len(by_rank) for name, by_rank in states.items()}
        )
        for name in sorted(num_ranks.keys() - self.objects.keys()):
            notify_of_site(
                self._site,
                "state_dropped",
                f"{source} has a state {name!r}, which is dropped: `state=` has no such name",
            )
        for name, stateful in self.objects.items():
            why = None
            if source is None:
                why = "this worker has no checkpoint of its own"
            elif name not in num_ranks:
                why = f"{source} has no state of that name"
            elif num_ranks[name] != self._site.size:
                why = (
                    f"each rank has its own, and the number of ranks has changed from "
                    f"{num_ranks[name]} to {self._site.size} since {source}"
                )
            elif name in (resliced or ()):
                why = _OF_OTHER_SHARD
            else:
                try:
                    self._continue(name, self._site.hand_out(states.get(name, ())), source)
                except ConfigError as error:
                    # A checkpoint may lack the number of workers.
                    is_beyond = self._site.sum([isinstance(error.__cause__, StopIteration)])[0]
                    if name not in self._first or (resliced is None and not is_beyond):
                        raise
                    stateful.load_state_dict(decode_state(self._first[name]))
                    why = _OF_OTHER_SHARD
            if why is not None:
                anew = f"state[{name!r}] is not restored, and stays as the program has made it"
                notify_of_site(self._site, "state_not_restored", f"{anew}: {why}")

    def _continue(self, name: str, encoded: Tensor, source: str) -> None:
        """Load an object's saved state, and move a loader's running iterator to that position."""
        stateful = self.objects[name]
        running = _running_iterator(stateful) if self._has_stepped else None
        self._restore(name, encoded, source)
        if running is not None:
            _redirect(running, stateful)
        elif self._has_stepped and _is_loader(stateful) and not isinstance(stateful, Iterator):
            notify_of_site(
                self._site,
                "iteration_continues",
                f"state[{name!r}] has gone back to {source}, but an open iterator may continue "
                f"from its old position; use a StatefulDataLoader to avoid that",
            )

    def _restore(self, name: str, encoded: Tensor, source: str) -> None:
        """Load an object's saved state. Raises `ConfigError` on all ranks if any rank fails."""
        stateful = self.objects[name]
        advice = "build the object as when it was saved, or give it another name to begin anew"
        with self._on_all_ranks(f"state[{name!r}] cannot be restored from {source}", advice):
            stateful.load_state_dict(decode_state(encoded, partial(self._placed, name)))
            if getattr(stateful, "next_iter_state", None):
                # A StatefulDataLoader loads lazily: force it, to fail here and not in the loop.
                stateful.state_dict()
                stateful.load_state_dict(decode_state(encoded, partial(self._placed, name)))
        self._loaded[name] = encoded

    def _encoded(self, name: str) -> Tensor:
        advice = (
            "nothing is pickled, so use tensors, arrays, numbers, strings, bytes, and lists, "
            "tuples, sets and dicts of them"
        )
        with self._on_all_ranks(f"state[{name!r}] cannot be stored", advice):
            return encode_state(self.objects[name].state_dict(), partial(self._local, name))

    def _local(self, name: str, path: str, tensor: Any) -> Tensor:
        """Return this rank's shard of a tensor, and record its device and sharding for loading."""
        if hasattr(tensor, "to_local"):
            on_mesh = partial(
                type(tensor).from_local,
                device_mesh=tensor.device_mesh,
                placements=tensor.placements,
                shape=tensor.shape,
                stride=tensor.stride(),
            )
            device = tensor.device  # not the mesh's, with CPU offload
            self._places[name, path] = lambda local: on_mesh(local).to(device)
        elif not tensor.is_cpu:
            self._places[name, path] = partial(Tensor.to, device=tensor.device)
        return local_part(tensor)

    def _placed(self, name: str, path: str, local: Tensor) -> Tensor:
        """Return a loaded shard with the device and sharding that `_local` has recorded for it."""
        place = self._places.get((name, path))
        return local if place is None else place(local)

    @contextmanager
    def _on_all_ranks(self, what: str, advice: str) -> Iterator[None]:
        """Raise `ConfigError` on all ranks if the block fails on any, so that no rank hangs."""
        failure = None
        try:
            yield
        except _FAILURES as error:
            failure = error
        if self._site.sum([failure is not None])[0]:
            why = "on another rank" if failure is None else f"({type(failure).__name__}: {failure})"
            raise ConfigError(f"{what} {' '.join(why.split())}; {advice}") from failure


def _is_loader(stateful: object) -> bool:
    return isinstance(stateful, Iterable) and not isinstance(
        stateful, torch.nn.Module | PreparedLoader
    )


def _running_iterator(loader: object) -> Any:
    """Return the iterator that a StatefulDataLoader has given to the loop; None for others."""
    return getattr(loader, "_iterator", None) if hasattr(loader, "next_iter_state") else None


def _redirect(running: Any, loader: Any) -> None:
    """Let a StatefulDataLoader's iterator continue from the state that the loader was given.

    The loader applies it to its next iterator only, and has no public way to do this. The user's
    `for` would read on with the old one, whose position no later checkpoint would have.
    """
    loader = getattr(loader, "base_dataloader", loader)  # of Accelerate
    if loader.num_workers:
        running._shutdown_workers()
    running.__init__(loader, loader.next_iter_state)
    loader.next_iter_state = None
    set_private(loader, "_iterator", running)
