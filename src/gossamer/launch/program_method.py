"""The method of a run of programs, as the text NAME:key=value,... that the run stores."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from gossamer.errors import ConfigError
from gossamer.methods import AUTO_PRESETS, PRESETS, RECOMMENDED, find_method
from gossamer.methods.auto_outer import without_replaced_outer
from gossamer.recipe.loading import split_method
from gossamer.recipe.overrides import apply_overrides, parse_value


def method_to_store(method: str | None, changes: Sequence[str]) -> tuple[str, list[str]]:
    """Return the method with the `changes` of its settings, and the other changes.

    None stands for the preset `recommended`. `AUTO_PRESETS` are replaced by their values, so that a
    stored run keeps them if a later release changes a preset. Raises `ConfigError`.
    """
    method = RECOMMENDED if method is None else method
    own = [change for change in changes if change.strip().startswith("method.")]
    others = [change for change in changes if change not in own]
    name, values = split_method(method)
    changed = apply_overrides({}, own).get("method", {})
    if "name" in changed:
        raise ConfigError(f"--set method.name is for a RECIPE; give --method {changed['name']}")
    values = without_replaced_outer(values, changed) | changed
    if name in AUTO_PRESETS:
        name, preset = PRESETS[name]
        method = _as_text(name, without_replaced_outer(preset, values) | values)
    elif changed:
        method = _as_text(name, values)
    return method, others


def stored_method(configuration: Mapping[str, Any]) -> str | None:
    """Return the method in a stored run's configuration, if any. Raises `ConfigError`."""
    values = dict(configuration.get("method", {}))
    if not values:
        return None
    name = values.pop("name")
    try:
        find_method(name)
    except ConfigError:
        raise ConfigError(
            f"the stored run's method {name!r} is not a built-in one; give its --method again"
        ) from None
    if divisor := values.pop("batch_divisor", None):  # the run lengthens its rounds again
        values["inner_steps"] //= divisor
    return _as_text(name, {key: value for key, value in values.items() if value is not None})


def _as_text(name: str, values: Mapping[str, Any]) -> str:
    words = [v for v in values.values() if str(v).isidentifier() and parse_value(str(v)) == v]
    pairs = (f"{key}={v if v in words else _literal(v)}" for key, v in values.items())
    return f"{name}:{','.join(pairs)}"


def _literal(value: object) -> str:
    """Return the text from which `parse_value` reads `value`."""
    if isinstance(value, dict):
        return "{" + ",".join(f'"{key}"={_literal(item)}' for key, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_literal, value))}]"
    return repr(value) if isinstance(value, float) else json.dumps(value, ensure_ascii=False)
