"""Finds the learning-rate schedulers that a program has not passed to its run.

Such a scheduler would count only its site's steps, and begin again after a restart. So the run
takes it as if it had been passed, where it can only be the program's schedule. A loop that steps
any other is refused.
"""

import gc
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, wraps
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.optim.swa_utils import SWALR

from gossamer.errors import ConfigError
from gossamer.program.schedule.loop_rates import LoopRates
from gossamer.program.schedule.watched_scheduler import WatchedScheduler
from gossamer.training.optimizers.state import layers_of

_TIMM = ("timm.scheduler.scheduler", "Scheduler")
_ACCELERATE = ("accelerate.scheduler", "AcceleratedScheduler")
_DEPTH = 4  # of attributes and containers, through which an object may hold a scheduler

_listeners: dict[int, Callable[[Any], None]] = {}  # for new schedulers, by their optimizer's `id`


def unpassed_schedulers(optimizers: Sequence[Any], passed: Iterable[object]) -> list[list[Any]]:
    """Return each optimizer's outermost schedulers, unless they are in or among `passed`."""
    living = _instances(LRScheduler, *_imported(*_TIMM))
    layers = [set(map(id, layers_of(optimizer))) for optimizer in optimizers]
    found = [[s for s in living if id(vars(s).get("optimizer")) in own] for own in layers]
    if not any(found):
        return found
    known = {id(part) for given in passed for part in (given, *_held_by(given))}
    known |= {id(part) for own in found for scheduler in own for part in _held_by(scheduler)}
    return [[scheduler for scheduler in own if id(scheduler) not in known] for own in found]


def sole_schedulers(optimizers: Sequence[Any], state: Iterable[object]) -> list[Any]:
    """Return the scheduler of each optimizer that has only one, as the loop calls it.

    Several have no order on which sites and restarts could agree.

    Args:
        state: the objects of `state=`, which may restore a scheduler themselves.
    """
    sole = [own[0] for own in unpassed_schedulers(optimizers, state) if len(own) == 1]
    wrappers = _instances(*_imported(*_ACCELERATE)) if sole else []
    by_inner = {id(vars(wrapper).get("scheduler")): wrapper for wrapper in wrappers}
    return [by_inner.get(id(scheduler), scheduler) for scheduler in sole]


class StraySchedulers:
    """Notices a loop that steps a scheduler which the run cannot keep in line.

    Args:
        passed: the objects of `state=`; `rates` has the run's own schedulers.
    """

    def __init__(
        self, optimizers: Sequence[Any], passed: Iterable[object], rates: LoopRates
    ) -> None:
        self._rates = rates
        self._mistake = ""
        known = [*passed, *(rates.schedule.schedulers if rates.schedule else ())]
        found = (s for own in unpassed_schedulers(optimizers, known) for s in own)
        self._early = [WatchedScheduler(scheduler, self._on_call) for scheduler in found]
        self._late: list[WatchedScheduler] = []
        self._layers = [id(layer) for optimizer in optimizers for layer in layers_of(optimizer)]
        _hook_constructors()
        _listeners.update(dict.fromkeys(self._layers, self._on_new))

    def close(self) -> None:
        """Stop watching."""
        for layer in self._layers:
            _listeners.pop(layer, None)
        for watched in (*self._early, *self._late):
            watched.close()

    def check(self) -> None:
        """Raise `ConfigError` if the loop has stepped such a scheduler."""
        if self._mistake:
            raise ConfigError(self._mistake)

    def _on_new(self, scheduler: Any) -> None:
        # Lightning's `StochasticWeightAveraging` makes its own, also after a restart.
        if not (self._rates.is_of_trainer and isinstance(scheduler, SWALR)):
            self._late.append(WatchedScheduler(scheduler, self._on_call))

    def _on_call(
        self, watched: WatchedScheduler, call: Callable[[], Any], given: Sequence[Any]
    ) -> Any:
        rates = self._rates
        has_read_progress, rates.reads_progress = rates.reads_progress, False
        result = call()
        is_told_time = rates.reads_progress or (given and not watched.needs_metric)
        rates.reads_progress |= has_read_progress
        if not (is_told_time or (rates.schedule and rates.schedule.is_calling)):
            what = "was not passed to it" if watched in self._early else "was made after its start"
            self._mistake = (
                f"the run cannot follow a {type(watched.scheduler).__name__} that {what}: it would "
                f"count only this site's steps, and begin again after a restart. Make all "
                f"schedulers before the run starts, and give them to `run.prepare`; a "
                f"`SequentialLR` joins phases"
            )
        return result


def _imported(module: str, name: str) -> list[type]:
    """Return a library's class, if the program has imported it."""
    kind = getattr(sys.modules.get(module), name, None)
    return [kind] if isinstance(kind, type) else []


def _instances(*bases: type) -> list[Any]:
    """Return all objects of these classes. An optimizer has no reference to its schedulers."""
    kinds = list(bases)
    for kind in kinds:  # the list grows
        kinds.extend(type.__subclasses__(kind))
    referrers = gc.get_referrers(*set(kinds)) if kinds else []
    return [found for found in referrers if issubclass(type(found), bases)]


def _held_by(holder: object, depth: int = _DEPTH) -> Iterator[object]:
    """Yield the objects in an object's attributes or items, and in theirs."""
    if not depth or isinstance(holder, Optimizer | nn.Module | type):
        return
    parts: Iterable[object]
    if isinstance(holder, list | tuple):
        parts = holder[:64]  # a longer one holds data
    else:
        named = holder if type(holder) is dict else getattr(holder, "__dict__", None)
        parts = list(named.values())[:64] if isinstance(named, Mapping) else ()
    for part in parts:
        yield part
        yield from _held_by(part, depth - 1)


@cache
def _hook_constructors() -> None:
    for kind in (LRScheduler, ReduceLROnPlateau):  # the second does not call the first's
        _hook_constructor(kind)


def _hook_constructor(kind: Any) -> None:
    construct = kind.__init__

    @wraps(construct)
    def _hooked(self: Any, optimizer: Any, *args: Any, **named: Any) -> None:
        construct(self, optimizer, *args, **named)
        if listener := _listeners.get(id(optimizer)):
            listener(self)

    kind.__init__ = _hooked
