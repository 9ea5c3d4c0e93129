"""Reads and loads all that an optimizer has learnt, wherever it keeps it.

That is its `state`, with entries of parameters and others; the values in its groups and the numbers
in its attributes that have changed; tensors of parameters in its attributes; and all of this for
the optimizers that it wraps. Copies of the weights come with the weights that they belong to.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from gossamer.notices import notify
from gossamer.training.optimizers.plain_values import flattened, is_plain, nested, package_of
from gossamer.training.optimizers.weight_points import WeightPoints, is_ordinary, is_pytorchs

SCHEDULED = ("lr", "momentum", "betas")  # values of an optimizer's groups that schedulers set
OWN = ""  # the owner of entries that belong to no parameter

# Stored keys, and their beginnings. Other keys are those of a parameter's state.
_GROUP = "group:"
_LAYER = "layer:"  # and its number: all entries of a layer other than the first
_OTHERS = "state:"  # entries whose keys cannot be part of a name
_ATTRIBUTES = "attributes:"
_DTYPE = "dtype:"  # of the parameter, if its state has others
_POINTS = "points:"  # their kinds; of a parameter, the weights that they belong to
_OUTSIDE = "outside:"  # a parameter's tensors in attributes

# PyTorch's optimizers whose state begins with these values. Others must make theirs again.
_RESETTABLE = {"Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "SGD", "Muon", "Adafactor"}
_FIRST_VALUES = {
    **dict.fromkeys(("step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "grad_avg"), 0),
    **dict.fromkeys(("square_avg", "momentum_buffer", "row_var", "col_var", "variance"), 0),
    "mu_product": 1,
}

Entries = dict[Tensor | str, dict[str, Any]]
"""Values by owner, a parameter or a text, and by key."""


def is_in_group(key: str) -> bool:
    """Return whether an entry is a value of its parameter's group."""
    return key.startswith(_GROUP)


def layers_of(optimizer: Any, outer: tuple[Any, ...] = ()) -> list[Any]:
    """Return the optimizers that an optimizer wraps, the innermost first, and then itself."""
    found: dict[int, Any] = {}
    for held in vars(optimizer).values():
        several = held.values() if isinstance(held, dict) else held
        for inner in several if isinstance(held, dict | list | tuple) else [held]:
            is_optimizer = hasattr(type(inner), "step") and hasattr(inner, "param_groups")
            if is_optimizer and not any(inner is each for each in (optimizer, *outer)):
                found |= {id(each): each for each in layers_of(inner, (optimizer, *outer))}
    return [*found.values(), optimizer]


class OptimizerState:
    """The state of an optimizer and of those that it wraps, as tensors and plain values.

    Attributes:
        points: those of its tensors that have to move with the weights.
        packages: those whose objects may be a part of the state.
    """

    def __init__(self, optimizer: Any) -> None:
        self.optimizer = optimizer
        layers = [_Layer(layer) for layer in layers_of(optimizer)]
        # The first is the one that the outermost `state_dict` is about. Its keys are stored bare.
        self._layers = sorted(layers, key=lambda layer: not layer.hides_inner)
        self.points = WeightPoints([layer.optimizer for layer in self._layers])
        kinds = (
            kind for layer in layers if not layer.wraps for kind in type(layer.optimizer).__mro__
        )
        self.packages = set(map(package_of, kinds)) - {"torch", "builtins"}

    def parameters(self) -> list[Tensor]:
        """Return the optimizer's parameters in its own order, then any of wrapped ones."""
        layers = [self.optimizer, *(layer.optimizer for layer in self._layers)]
        return list(dict.fromkeys(p for layer in layers for p in parameters_of(layer)))

    def _shares(self) -> Iterator[tuple[_Layer, bool, bool]]:
        """Yield each layer, and whether no earlier one has the same state, and the same groups."""
        seen: set[int] = set()
        for layer in self._layers:
            state = getattr(layer.optimizer, "state", None)
            groups = set(map(id, layer.optimizer.param_groups))
            yield layer, isinstance(state, dict) and id(state) not in seen, not groups <= seen
            seen |= {id(state), *groups}

    def read(self) -> Entries:
        """Return the state, not copied; containers are taken apart by `flattened`."""
        found: Entries = {}
        for number, (layer, has_state, has_groups) in enumerate(self._shares()):
            for owner, own in layer.read(has_state=has_state, has_groups=has_groups).items():
                if own:
                    found.setdefault(owner, {}).update(
                        {f"{_LAYER}{number}": own} if number else own
                    )
        if self.points.kinds:
            found.setdefault(OWN, {})[_POINTS] = sorted(self.points.kinds)
        for key, each in ((_POINTS, self.points.marked), (_OUTSIDE, self.points.in_attributes())):
            for parameter, value in each.items():
                found.setdefault(parameter, {})[key] = value
        packages = self.packages
        return {
            owner: dict(
                entry for key, value in own.items() for entry in flattened(key, value, packages)
            )
            for owner, own in found.items()
        }

    @contextmanager
    def keeping_tensors(self) -> Iterator[None]:
        """Put states that the block removes back with their first values, where these are known."""
        before = [
            (own, parameter, own.state.get(parameter))
            for own in (layer.optimizer for layer in self._layers)
            if any(type(own) is getattr(torch.optim, name, None) for name in _RESETTABLE)
            for group in own.param_groups
            if not group.get("dampening")  # SGD leaves it out of its first step
            for parameter in group["params"]
        ]
        yield
        for own, parameter, state in before:
            is_known = state and all(k in _FIRST_VALUES and is_ordinary(state[k]) for k in state)
            if is_known and not own.state.get(parameter):
                own.state[parameter] = {key: state[key].fill_(_FIRST_VALUES[key]) for key in state}

    def load(self, entries: Entries) -> None:
        """Load what `read` has returned, and own it from now on. With no entries, begin again."""
        given = {owner: nested(own, self.packages) for owner, own in entries.items()}
        self.points.kinds |= set(given.get(OWN, {}).pop(_POINTS, ()))
        points = {p: own.pop(_POINTS) for p, own in given.items() if _POINTS in own}
        outside = {p: own.pop(_OUTSIDE) for p, own in given.items() if _OUTSIDE in own}
        for number, (layer, has_state, has_groups) in reversed(list(enumerate(self._shares()))):
            key = f"{_LAYER}{number}"
            own = {p: own.pop(key) for p, own in given.items() if key in own} if number else given
            layer.load(own, has_state=has_state, has_groups=has_groups)
        if entries:
            self.points.marked = {p: points[p] for p in self.parameters() if p in points}
        for parameter, tensors in self.points.in_attributes().items():
            for kind, tensor in tensors.items():
                tensor.detach().copy_(outside.get(parameter, {}).pop(kind, tensor))
        if lost := [kind for own in outside.values() for kind in own]:
            notify(
                "optimizer_state_not_kept",
                f"{type(self.optimizer).__name__} keeps tensors in its attribute "
                f"{lost[0].split()[2]!r}, which this process lacks so far, so the tensors are "
                f"not restored; make them in the optimizer's constructor, or keep them in `state`",
            )


class _Layer:
    """The state of one optimizer, without that of any that it wraps."""

    def __init__(self, optimizer: Any) -> None:
        self.optimizer = optimizer
        self.wraps = len(layers_of(optimizer)) > 1
        self.hides_inner = self.wraps and _inherits(optimizer, "state_dict")
        self._first_groups = [_group_values(group) for group in optimizer.param_groups]
        self._first_numbers = self._numbers()
        # Its steps may rely on what its constructor has made, so that is never taken away.
        self._is_made_early = not is_pytorchs(optimizer) and bool(getattr(optimizer, "state", None))

    def _numbers(self) -> dict[str, float]:
        """Return the numbers in its attributes. Flags are about this process, and stay in it."""
        return {key: n for key, n in vars(self.optimizer).items() if type(n) in (int, float)}

    def _state_dict(self) -> dict[str, Any] | None:
        """Return its `state_dict`, if that is about this layer and has PyTorch's form."""
        if self.wraps or not hasattr(self.optimizer, "state_dict"):
            return None
        own: dict[str, Any] = self.optimizer.state_dict()
        return own if isinstance(own.get("state"), Mapping) else None

    def _state(self) -> dict[Any, Any]:
        """Return its state by parameter, and by any other keys."""
        saved = self._state_dict()
        if saved is None:
            return dict(self.optimizer.state)
        by_index = dict(enumerate(parameters_of(self.optimizer)))
        return {by_index.get(key, key): value for key, value in saved["state"].items()}

    def read(self, *, has_state: bool, has_groups: bool) -> Entries:
        found: Entries = {OWN: {}, **{parameter: {} for parameter in parameters_of(self.optimizer)}}
        for key, value in self._state().items() if has_state else ():
            if not isinstance(key, Tensor):
                found[OWN].setdefault(_OTHERS, {})[key] = value
            elif key in found:
                found[key] = _parameter_entries(key, value)
        for index, group in enumerate(self.optimizer.param_groups if has_groups else ()):
            first = self._first_groups[index] if index < len(self._first_groups) else {}
            for key, value in _group_values(group).items():
                if not is_plain(value) or not is_plain(first.get(key)) or value != first.get(key):
                    # Numbers reach their parameters even if another worker has other groups.
                    for parameter in group["params"][: None if is_plain(value) else 1]:
                        found[parameter][_GROUP + key] = value
        numbers = self._numbers().items()
        if changed := {key: n for key, n in numbers if n != self._first_numbers.get(key)}:
            found[OWN][_ATTRIBUTES] = changed
        return found

    def load(self, given: Entries, *, has_state: bool, has_groups: bool) -> None:
        optimizer = self.optimizer
        if self._is_made_early and not any(given.values()):
            return
        numbers = given.get(OWN, {}).pop(_ATTRIBUTES, {})
        vars(optimizer).update(self._first_numbers | numbers)
        groups = optimizer.param_groups if has_groups else []
        for group, first in zip(groups, self._first_groups, strict=False):
            # Flags stay unless given: the loop sets them, such as Schedule-Free's `train_mode`.
            group.update({key: n for key, n in first.items() if type(n) in (int, float)})
        for group in groups:
            for parameter in group["params"]:
                own = given.get(parameter, {})
                for key in list(filter(is_in_group, own)):
                    group[key.removeprefix(_GROUP)] = _moved(own.pop(key), parameter.device)
        if has_state:
            self._load_state(given)

    def _load_state(self, given: Entries) -> None:
        optimizer = self.optimizer
        groups = {p: group for group in optimizer.param_groups for p in group["params"]}
        device = next((parameter.device for parameter in groups), torch.device("cpu"))
        others = _moved(given.pop(OWN, {}).get(_OTHERS, {}), device)
        dtypes = {owner: own.pop(_DTYPE, None) for owner, own in given.items()}
        states = {owner: own.get(_OTHERS, own) for owner, own in given.items() if own}
        kept = optimizer.state
        saved = self._state_dict()
        if saved is None:
            kept.clear()
            kept.update(others)
        else:
            self._load_state_dict(saved, states | others)
            if not _inherits(optimizer, "load_state_dict"):
                return
        for owner, state in states.items():
            if not isinstance(owner, Tensor) or not isinstance(state, dict):
                kept[owner] = _moved(state, device)
                continue
            is_read_on_device = groups[owner].get("fused") or groups[owner].get("capturable")
            for key, value in state.items():
                # PyTorch has cast all tensors to the parameter's type, and garbled texts. The cast
                # is right only for moments in the type of another worker's parameter.
                is_moment = isinstance(value, Tensor) and value.is_floating_point()
                if saved is None or not is_moment or dtypes[owner] == str(owner.dtype):
                    on_host = key == "step" and not is_read_on_device
                    place = torch.device("cpu") if on_host else owner.device
                    kept.setdefault(owner, {})[key] = _moved(value, place)

    def _load_state_dict(self, saved: dict[str, Any], states: dict[Any, Any]) -> None:
        """Call its `load_state_dict`, but keep the objects that it may share with a wrapper."""
        optimizer = self.optimizer
        kept, groups = optimizer.state, optimizer.param_groups
        indices = {parameter: index for index, parameter in enumerate(parameters_of(optimizer))}
        # Entries that only `state_dict` adds, and `load_state_dict` expects.
        added = {k: v for k, v in saved["state"].items() if isinstance(k, str) and k not in kept}
        state = {indices.get(owner, owner): own for owner, own in states.items()}
        with _casting_to_parameters():
            optimizer.load_state_dict({**saved, "state": added | state})
        loaded = {key: value for key, value in optimizer.state.items() if key not in added}
        kept.clear()
        kept.update(loaded)
        for group, new in zip(groups, optimizer.param_groups, strict=True):
            group.update({key: value for key, value in new.items() if key not in group})
        optimizer.state = kept
        optimizer.param_groups = groups


def parameters_of(optimizer: Any) -> list[Tensor]:
    """Return the parameters of an optimizer's groups, in the order that `state_dict` numbers."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _casting_to_parameters() -> AbstractContextManager[object]:
    """Have `load_state_dict` cast to the parameters' types, which PyTorch plans to stop doing."""
    preserve = getattr(torch.optim, "preserve_state_dtype_on_load", None)  # older ones always cast
    return nullcontext() if preserve is None else preserve(False)


def _inherits(optimizer: object, method: str) -> bool:
    return getattr(type(optimizer), method, None) is getattr(torch.optim.Optimizer, method)


def _parameter_entries(parameter: Tensor, state: Any) -> dict[str, Any]:
    """Return the entries for a parameter's state, which is nearly always a dict with word keys."""
    if not isinstance(state, Mapping):
        return {_OTHERS: state}
    has_words = all(isinstance(key, str) and key.isidentifier() for key in state)
    entries = dict(state) if has_words else {_OTHERS: state}
    dtypes = {v.dtype for key, v in state.items() if isinstance(v, Tensor) and key != "step"}
    return entries if dtypes <= {parameter.dtype} else {**entries, _DTYPE: str(parameter.dtype)}


def _group_values(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a group that its steps may change: numbers, tensors, lists of them."""
    return {
        key: list(value) if isinstance(value, list) else value
        for key, value in group.items()
        if key not in ("params", "param_names", "initial_lr", *SCHEDULED)
        and all(map(_is_own_value, value if isinstance(value, list) else [value]))
    }


def _is_own_value(value: object) -> bool:
    """Return whether a value is a number or tensor, and not a reference to a parameter."""
    return isinstance(value, int | float | Tensor) and not isinstance(value, torch.nn.Parameter)


def _moved(value: Any, device: torch.device) -> Any:
    """Return a value with all its tensors on a device."""
    if isinstance(value, Tensor):
        return value.to(device)
    if isinstance(value, dict):
        return {key: _moved(part, device) for key, part in value.items()}
    if isinstance(value, deque):
        return deque((_moved(part, device) for part in value), value.maxlen)
    if isinstance(value, list | tuple):
        return type(value)(_moved(part, device) for part in value)
    if hasattr(value, "__dict__"):  # an object that `nested` has built
        vars(value).update(_moved(vars(value), device))
    return value
