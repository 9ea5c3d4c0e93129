"""Lets a loop add parameter groups to its optimizers during the run, as in gradual unfreezing.

A restarted or joining process may be past the line that adds a group. So such groups are saved with
the schedule, by their parameters' names, and are added for it.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from torch import Tensor, nn

from gossamer.errors import ConfigError
from gossamer.program.ranks.site import named_parameters
from gossamer.program.state.optimizer import UserOptimizer, plain_part
from gossamer.training.optimizers.state import layers_of, parameters_of

_LISTS = ("params", "param_names")


class AddedGroups:
    """The groups that a program's own code has added since the run began; see `AddsGroups`.

    Args:
        has_master_weights: the optimizers' parameters need not be the model's.
        state: the objects of `state=`, whose parameters are each rank's own.
    """

    def __init__(
        self,
        optimizer: UserOptimizer,
        model: nn.Module,
        state: Iterable[object] = (),
        *,
        has_master_weights: bool = False,
    ) -> None:
        self._optimizers = optimizer.optimizers
        self._model = model
        self._local = [held for held in state if isinstance(held, nn.Module)]
        self._has_master_weights = has_master_weights
        self._num_first = [len(own.param_groups) for own in self._optimizers]
        self._restored: set[frozenset[Tensor]] = set()  # groups that the loop may yet add itself
        self._hooked = [layers_of(own)[0] for own in self._optimizers]
        self._hooked = [own for own in self._hooked if hasattr(type(own), "add_param_group")]
        for own in self._hooked:
            own.add_param_group = partial(self._add, partial(type(own).add_param_group, own))

    def close(self) -> None:
        """Give the optimizers their own `add_param_group` back."""
        for own in self._hooked:
            vars(own).pop("add_param_group", None)

    def state(self) -> dict[str, Any]:
        """Return each optimizer's added groups, as JSON data; {} if none has any."""
        pairs = zip(self._optimizers, self._num_first, strict=True)
        added = [own.param_groups[count:] for own, count in pairs]
        if not any(added):
            return {}
        names = {parameter: name for name, parameter in self._named().items()}
        return {"groups": [[_described(group, names) for group in own] for own in added]}

    def restore(self, state: Mapping[str, Any] | None) -> None:
        """Add the groups of a `state` that the optimizers lack.

        None is removed after a rollback, as the loop may not add it again.
        """
        saved = (state or {}).get("groups", ())
        named = self._named() if saved else {}
        for optimizer, groups in zip(self._optimizers, saved, strict=False):
            for group in groups:
                parameters = [named.get(name) for name in group["params"]]
                if any(parameter is None for parameter in parameters):
                    continue  # master weights; `load_state_tensors` says what to do
                if set(parameters).isdisjoint(parameters_of(optimizer)):
                    self._add_saved(optimizer, group, [named[name] for name in group["params"]])

    def _add_saved(
        self, optimizer: Any, group: Mapping[str, Any], parameters: list[Tensor]
    ) -> None:
        for parameter, is_trained in zip(parameters, group["are_trained"], strict=True):
            parameter.requires_grad_(is_trained)
        values = {
            key: tuple(value) if isinstance(value, list) else value
            for key, value in group["values"].items()
        }
        has_names = any("param_names" in own for own in optimizer.param_groups)
        listed = list(zip(group["params"], parameters, strict=True)) if has_names else parameters
        optimizer.add_param_group({**values, "params": listed})
        self._restored.add(frozenset(parameters))

    def _add(self, add: Callable[[dict[str, Any]], None], param_group: dict[str, Any]) -> None:
        """Add a group, unless `restore` has. Raises `ConfigError` if no site would average it."""
        given = param_group["params"]
        if not isinstance(given, Tensor | set):
            param_group["params"] = given = list(given)
        listed = [given] if isinstance(given, Tensor) else given
        parameters = frozenset(own[1] if isinstance(own, tuple) else own for own in listed)
        if parameters in self._restored:
            return
        if not (self._has_master_weights or parameters <= set(self._named().values())):
            raise ConfigError(
                "add_param_group: the group has parameters that the run has not begun with, so "
                "each site would train its own. Make them a part of `model=`, or give them to the "
                "optimizer before the run starts"
            )
        add(param_group)

    def _named(self) -> dict[str, Tensor]:
        named: dict[str, Tensor] = dict(named_parameters(self._model))
        for index, module in enumerate(self._local):
            named |= {f"state {index}.{name}": own for name, own in module.named_parameters()}
        return named


def _described(group: Mapping[str, Any], names: Mapping[Tensor, str]) -> dict[str, Any]:
    return {
        "params": [names.get(parameter, "") for parameter in group["params"]],
        "are_trained": [parameter.requires_grad for parameter in group["params"]],
        "values": plain_part({key: value for key, value in group.items() if key not in _LISTS}),
    }
