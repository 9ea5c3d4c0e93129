"""Applies a program's clamps, renormalisations or pruning to merged weights.

A merge may leave such bounds: outer momentum overshoots, codecs round, and a mean of unit vectors
is shorter. A program states them as `gm.join(project=...)`; otherwise see `search`.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Literal

import torch
from torch import nn

from gossamer.core.introspection import signature_of
from gossamer.errors import ConfigError
from gossamer.program.state.observer import WeightObserver
from gossamer.program.state.parameters import UserParameters
from gossamer.program.state.wrappers import unwrapped
from gossamer.training.replica import Replica

ProjectArgument = Callable[[Any], object] | Callable[[], object] | Literal[False] | None
ProjectModel = Callable[[nn.Module], object]
ProjectSetting = ProjectModel | Literal[False] | None
"""A checked `project=`: the function, False for no bounds, or None to search for them."""


def checked_project(given: Any) -> ProjectSetting:
    """Return `project=`, with a function as one of the model that runs without gradients.

    Raises `ConfigError` for anything else.
    """
    if given is None:
        return None
    if given is False:
        return False
    try:
        takes_model = _takes_model(given)
    except TypeError, ValueError:
        raise ConfigError(
            f"project: give a function that takes the model or nothing, and brings the weights "
            f"within their bounds in place, or False if they have none; got {given!r:.80}"
        ) from None

    @torch.no_grad()
    def project(model: nn.Module) -> object:
        return given(model) if takes_model else given()

    return project


def _takes_model(function: Callable[..., object]) -> bool:
    """Return whether a function needs one argument. Raises `TypeError` if it needs more."""
    signature = signature_of(function)
    parameters = signature.parameters.values()
    if all(parameter.default is not parameter.empty for parameter in parameters):
        return False
    signature.bind("model")
    return True


class Projections(WeightObserver):
    """The projections of a site's loop. This base class has none, as for `project=False`."""

    def __init__(self, values: UserParameters) -> None:
        self._values = values

    def begin(self) -> None:
        """Prepare for the loop's first step."""

    def stop_recording(self) -> None:
        """Note that Gossamer's own work on tensors follows, and not the loop's."""

    def close(self) -> None:
        """Release all that belongs to the program."""

    @property
    def slots(self) -> Collection[int]:
        """The indices of the parameters that `project` may change."""
        return ()

    @property
    def unrecorded_slots(self) -> Collection[int]:
        """The indices of the parameters that the loop changes in a way that cannot be recorded."""
        return ()

    def project(self) -> None:
        """Bring the model's weights within their bounds."""

    @property
    def names(self) -> list[str]:
        """The names of the parameters that `project` may change."""
        return self._names_of(self.slots)

    def _names_of(self, slots: Iterable[int]) -> list[str]:
        return [self._values.layout.names[slot] for slot in sorted(slots)]

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Within the block, project the model's weights, without a change to the flat vector."""
        with ExitStack() as restore:
            if self.slots:
                restore.enter_context(self._values.set_aside(self.slots))
                self.project()
            yield


class GivenProjection(Projections):
    """Calls a program's `project=` after each step and each merge."""

    def __init__(self, values: UserParameters, function: ProjectModel, replica: Replica) -> None:
        super().__init__(values)
        self._function = function
        self._model = unwrapped(values.runnable, None)
        self._replica = replica
        self._has_stepped = False
        self._is_merged = False  # since the last step

    @property
    def slots(self) -> Collection[int]:
        # The run's initial weights stay as they are, as in a loop that clamps after its step.
        is_trained = self._has_stepped or self._replica.steps_completed > 0
        return range(len(self._values.shapes)) if is_trained else ()

    def project(self) -> None:
        self._project_for_training()

    def _project_for_training(self) -> None:
        with self._values.in_use(by_user=True):
            self._function(self._model)

    def after_step(self, run_step: int, steps_left: float) -> None:
        self._has_stepped = True
        self._is_merged = False
        self._project_for_training()

    def after_merge(self, slots: Collection[int], *, trains_next: bool) -> None:
        if slots:
            self._is_merged = True
        if self._is_merged and trains_next and self.slots:
            self._project_for_training()
