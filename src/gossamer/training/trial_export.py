"""Trial exports before the first round, which find a model that could not be saved after the last.

Small models are written whole, to a temporary folder. The weights of others are neither copied nor
written.
"""

import errno
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Protocol, runtime_checkable

from safetensors import SafetensorError
from torch import Tensor, nn

from gossamer.core.introspection import implements
from gossamer.errors import ConfigError
from gossamer.training.devices import host_copy
from gossamer.training.engine import Engine
from gossamer.training.task import Exports

WHOLE_BYTES_MAX = 16 << 20
NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
SAVING_ERRORS = (
    AssertionError,
    AttributeError,
    ImportError,
    LookupError,
    NameError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""Errors of a model that cannot save itself, unlike those of a full disk."""


@runtime_checkable
class TriesExport(Protocol):
    """A task that can try its `export` at little cost, whatever the size of its model."""

    def try_export(self, folder: Path) -> None:
        """Do as `export` does, without the weights."""


def small_state(model: nn.Module) -> dict[str, Tensor] | None:
    """Return a copy of a model's tensors on the host; None if they are many, or sharded."""
    state = {name: own for name, own in model.state_dict().items() if isinstance(own, Tensor)}
    is_plain = all(type(own) is Tensor and not own.is_sparse for own in state.values())
    if not is_plain or sum(own.nbytes for own in state.values()) > WHOLE_BYTES_MAX:
        return None
    return {name: host_copy(own) for name, own in state.items()}


def failure_of(write: Callable[[Path], object]) -> str | None:
    """Call `write` with a temporary folder, and return its error as text; None without one.

    A lack of room there is none: the run's folder may be on another disk.
    """
    try:
        folder = tempfile.TemporaryDirectory(prefix="gossamer-", ignore_cleanup_errors=True)
    except OSError:
        return None
    try:
        with folder:
            write(Path(folder.name))
    except SafetensorError:  # the library's error for a full disk
        return None
    except (*SAVING_ERRORS, OSError) as error:
        if not isinstance(error, OSError) or error.errno not in NO_ROOM:
            return " ".join(f"{type(error).__name__}: {error}".split())
    return None


def check_export(engine: Engine) -> None:
    """Raise `ConfigError` if the engine's task has an `export` that fails."""
    task = engine.task
    if not engine.real or not implements(task, Exports):
        return

    def write(folder: Path) -> None:
        if implements(task, TriesExport):
            task.try_export(folder)
        elif (state := small_state(engine.model)) is not None:
            task.export(state, folder)

    with engine.generators.preserved():
        failure = failure_of(write)
    if failure is not None:
        raise ConfigError(
            f"the trained model could not be saved: a trial of {type(task).__name__}.export has "
            f"failed with {failure}; correct that, and start the run again"
        )
