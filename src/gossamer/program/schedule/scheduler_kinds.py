"""Hides the differences between the LR schedulers of PyTorch, Transformers, DeepSpeed and timm.

They share no interface: some count their calls, others are passed the step or a metric, and each
stores its length under another name. These functions give uniform answers.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR

from gossamer.core.introspection import signature_of

# As PyTorch, Transformers and DeepSpeed name them.
_LENGTHS = ("T_max", "total_steps", "num_training_steps", "total_num_steps")
LAST_BATCH = "last_batch_iteration"  # the attribute of schedulers that count from -1


def is_scheduler(given: object) -> bool:
    """Return whether an object has the methods of a scheduler, or is a list of such."""
    if isinstance(given, list | tuple):
        return bool(given) and all(map(is_scheduler, given))
    methods = (getattr(given, name, None) for name in ("step", "state_dict", "load_state_dict"))
    return all(map(callable, methods)) and not isinstance(given, Optimizer)


def schedulers_in(given: object) -> Iterator[Any]:
    """Yield the schedulers in lists and torchtitan's containers, without Accelerate's wrappers."""
    if isinstance(given, Iterable):
        for member in given:
            yield from schedulers_in(member)
    elif given is not None:
        yield given if isinstance(given, LRScheduler) else getattr(given, "scheduler", given)


def parts_of(scheduler: Any, first: int = 0) -> Iterator[tuple[int, Any]]:
    """Yield `(first step, scheduler)` for each innermost part of a `SequentialLR` or the like.

    A plain scheduler yields itself.
    """
    inner = getattr(scheduler, "_schedulers", ())
    if not inner:
        yield first, scheduler
    starts = (0, *getattr(scheduler, "_milestones", [0] * len(inner)))
    for start, part in zip(starts, inner, strict=False):
        yield from parts_of(part, first + start)


def stated_length(scheduler: Any) -> int | None:
    """Return the number of steps that a schedule was made for; None if it does not state them."""
    first, last = list(parts_of(scheduler))[-1]
    known, names = dict(getattr(last, "__dict__", {})), list(_LENGTHS)
    for function in known.get("lr_lambdas", ()):
        known |= getattr(function, "keywords", {})
    if "power" in known or known.get("end_factor", 1) < known.get("start_factor", 0):
        names.append("total_iters")  # of a decay, not of a warm-up
    if stepping_method(last) == "step_update":
        names.append("t_initial")
        first += known["warmup_t"] if known.get("warmup_prefix") else 0
    return next((first + known[name] for name in names if isinstance(known.get(name), int)), None)


def calls_by_wrapper(given: object, num_processes: int) -> int:
    """Return how many scheduler steps one `step()` call makes: 1, or one for each process.

    The latter holds for Accelerate's wrapper, unless it splits batches.
    """
    is_idle = type(given).__name__.endswith("SchedulerWrapper")  # an engine steps what it wraps
    is_wrapper = getattr(given, "step_with_optimizer", False) and not is_idle
    return num_processes if is_wrapper and not getattr(given, "split_batches", True) else 1


def count_of(scheduler: Any) -> int | None:
    """Return how often a scheduler has been stepped; None if it keeps no known count."""
    if hasattr(scheduler, LAST_BATCH):
        return int(getattr(scheduler, LAST_BATCH)) + 1
    while not hasattr(scheduler, "last_epoch") and getattr(scheduler, "_schedulers", None):
        scheduler = scheduler._schedulers[0]  # `ChainedScheduler`
    return getattr(scheduler, "last_epoch", None) if isinstance(scheduler, LRScheduler) else None


def needs_metric(scheduler: Any) -> bool:
    """Return whether a scheduler's `step` takes a metric, as `ReduceLROnPlateau`'s does."""
    step = getattr(getattr(scheduler, "lr_scheduler", scheduler), "step", None)  # timm wraps it
    return step is not None and "metrics" in signature_of(step).parameters


def accepts(method: Any, *arguments: object) -> bool:
    """Return whether a scheduler's method can be called with just these arguments."""
    try:
        signature_of(method).bind(*arguments)
    except TypeError:
        return False
    return True


def stepping_method(scheduler: Any) -> str:
    """Return the name of the method that advances a scheduler: `step` or timm's `step_update`."""
    return "step" if getattr(scheduler, "t_in_epochs", True) else "step_update"


def is_at_end(scheduler: Any) -> bool:
    """Return whether a scheduler is a `OneCycleLR` at its last step, beyond which it raises."""
    _, last = list(parts_of(scheduler))[-1]
    return isinstance(last, OneCycleLR) and last.last_epoch + 1 >= last.total_steps
