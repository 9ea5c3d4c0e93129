"""Recipes and settings of methods, as the first release named them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gossamer.errors import ConfigError
from gossamer.migrations.notices import tell

# Keys of [cluster]: the section and key that have taken over, and the former default.
_MOVED: dict[str, tuple[str, str, object]] = {
    "rate": ("network", "bandwidth", None),
    "delay": ("network", "latency", 0),
    "pace": ("run", "play", False),
    "checkpoint_every": ("run", "checkpoint_every", 1),
    "rejoin_moments": ("faults", "rejoin_moments", "donor"),
}
# `run.play` imitates all three of what these keys asked for one by one; these values, nothing.
_NOT_PLAYED: dict[str, tuple[str, str, str]] = {
    "rate": ("network", "bandwidth", "1Tbit/s"),
    "delay": ("network", "latency", "0s"),
    "pace": ("timing", "step_time", "1ns"),
}
_RATES = ("bandwidth", "upload", "download")
_PLAIN_RATE_MIN = 1e5

_GASLOC_THEN = {"eta", "alpha", "gamma", "form", "weights"}
_GASLOC_NOW = {"outer_learning_rate", "outer_momentum", "round_budget"}
_GASLOC_DEFAULTS = {"topology": "random_pairs", "alpha": 1.0, "gamma": 0.5}
_GASLOC_ONLY = {"form": "A", "local_steps": "equal"}  # what gasloc_accelerated does


def upgrade_recipe(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe's tables with today's keys, and tell the user of those that have changed."""
    tables = {name: dict(t) if isinstance(t, Mapping) else t for name, t in tables.items()}
    if isinstance(method := tables.get("method"), dict):
        name, settings = upgrade_method(method.get("name"), method)
        tables["method"] = settings | {"name": name} if "name" in method else method
    sections = {"cluster", "network", "timing", "faults", "run"}
    if all(isinstance(tables.get(name, {}), dict) for name in sections):
        cluster = tables.get("cluster", {})
        if old := {key: cluster.pop(key) for key in _MOVED if key in cluster}:
            _move(old, tables)
    return tables


def upgrade_recipe_file(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return what `upgrade_recipe` does, and accept plain numbers as data rates, in bytes/s.

    Small ones are still refused later: `bandwidth = 100` was hardly meant so.
    """
    tables = upgrade_recipe(tables)
    if (network := _with_units(tables.get("network"), least=_PLAIN_RATE_MIN)) != tables.get(
        "network"
    ):
        tell('network: plain numbers are read as bytes/s; rates now have a unit, as in "100Mbit/s"')
        tables["network"] = network
    return tables


def _move(old: dict[str, Any], tables: dict[str, Any]) -> None:
    """Put the values of former keys of [cluster] into the sections that have them now."""
    if "network" in tables:
        tables["network"] = _with_units(tables["network"])
    is_real = tables.get("run", {}).get("world") == "cluster"
    # A stored recipe has every default, and those of [cluster] did not apply to a simulation.
    used = {key: value for key, value in old.items() if is_real or value != _MOVED[key][2]}
    played = {key for key in _NOT_PLAYED if used.get(key)}
    new: dict[tuple[str, str], Any] = {}
    if played and is_real and not tables["run"].get("play"):
        new = {(s, k): value for key, (s, k, value) in _NOT_PLAYED.items() if key not in played}
    new |= {_MOVED[key][:2]: value for key, value in _with_units(used, ("rate",)).items()}
    if played:
        new["run", "play"] = True
    for (section, key), value in new.items():
        tables.setdefault(section, {})[key] = value
    renamed = ", ".join(f"cluster.{key} is now {'.'.join(_MOVED[key][:2])}" for key in old)
    values = ", ".join(f"{section}.{key} = {value!r}" for (section, key), value in new.items())
    tell(f"keys of an earlier version: {renamed}" + (f"; read as {values}" if played else ""))


def _with_units(value: Any, keys: tuple[str, ...] = _RATES, least: float = 0) -> Any:
    """Return tables whose data rates, which were plain bytes per second, have their unit."""
    if isinstance(value, list):
        return [_with_units(item, keys, least) for item in value]
    if not isinstance(value, dict):
        return value
    plain = {k: v for k, v in value.items() if k in keys and type(v) in (int, float) and v >= least}
    inner = {key: _with_units(item, keys, least) for key, item in value.items()}
    return inner | {key: f"{rate}B/s" for key, rate in plain.items()}


def upgrade_method(name: Any, settings: Mapping[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return today's name and settings of a method.

    The first release's `gasloc` is today's `gasloc_accelerated`, with other defaults. Raises
    `ConfigError` for its variants that no method has any more.
    """
    given = settings.keys()
    if name != "gasloc" or given.isdisjoint(_GASLOC_THEN) or not given.isdisjoint(_GASLOC_NOW):
        return name, dict(settings)
    kept = _GASLOC_DEFAULTS | dict(settings)
    for key, only in _GASLOC_ONLY.items():
        if (value := kept.pop(key, only)) != only:
            raise ConfigError(
                f"method.{key} = {value!r} of the earlier gasloc is in no method any more; take "
                f"gasloc_accelerated without it, or today's gasloc without "
                f"{', '.join(sorted(given & _GASLOC_THEN))}"
            )
    defaults = "".join(f", {k} = {v!r}" for k, v in _GASLOC_DEFAULTS.items() if k not in given)
    tell(
        f"gasloc with {', '.join(sorted(given & _GASLOC_THEN))} is now method.name = "
        f"'gasloc_accelerated'{defaults}"
    )
    return "gasloc_accelerated", kept


def upgrade_identity(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that a checkpoint or a store compares, with today's `method`."""
    if "method" not in settings:
        return dict(settings)
    name, method = upgrade_method(settings["method"].get("name"), settings["method"])
    return {**settings, "method": method | {"name": name}}
