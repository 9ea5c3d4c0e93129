"""Recipes and settings of methods, as the first release named them."""

import math
from collections.abc import Mapping
from typing import Any

from gossamer.migrations.defaults import FRAGMENTS, former_fragments_in
from gossamer.migrations.releases import BEGAN_WITH, FORMER_RULES, release_in
from gossamer.notices import notify_once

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
# The release that wrote each format of `config.toml`. Such a file names only an earlier release.
_WRITERS = {4: "0.8.0", 5: "0.9.0", 6: "0.10.0"}
_RATES = ("bandwidth", "upload", "download")

_GASLOC_THEN = {"eta", "alpha", "gamma", "form", "weights"}
_GASLOC_NOW = {"outer_learning_rate", "outer_momentum", "round_budget"}
_GASLOC_DEFAULTS = {"topology": "random_pairs", "alpha": 1.0, "gamma": 0.5}
_GASLOC_ONLY = {"form": "A", "local_steps": "equal"}  # what gasloc_accelerated does


def upgrade_recipe(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe's tables in today's form, and tell the user of what has changed."""
    tables = upgrade_keys(tables)
    method = tables.get("method")
    if isinstance(method, dict) and "name" in method:
        name, settings = upgrade_method(method["name"], method)
        tables["method"] = settings | {"name": name}
    read: list[str] = []
    if "network" in tables:
        tables["network"] = _with_units(tables["network"], read=read)
    if read:
        notify_once(
            "unit_missing",
            f"network: rates without a unit are read as bytes per second "
            f'({", ".join(dict.fromkeys(read))}); write the unit, as in "100Mbit/s"',
        )
    return tables


def upgrade_stored_method(tables: Mapping[str, Any], stored_format: int) -> dict[str, Any]:
    """Return the tables of the `config.toml` of an earlier release's run, with its defaults."""
    method = tables.get("method")
    if not isinstance(method, dict) or not isinstance(method.get("inner_steps"), int):
        return dict(tables)
    method = dict(method)
    count = former_fragments_in(method) if stored_format == 1 else None
    if count:
        method[FRAGMENTS] = count
    # Format 3 has this key only for a run of an earlier release.
    release = release_in({FORMER_RULES: stored_format < 3, **method})
    if stored_format in _WRITERS and release == "0.7.0":
        release = method.get(BEGAN_WITH, _WRITERS[stored_format])
    if release is not None:
        method[BEGAN_WITH] = release
    return {**tables, "method": method}


def upgrade_keys(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe's tables with the former keys of [cluster] in today's sections."""
    tables = {name: dict(t) if isinstance(t, Mapping) else t for name, t in tables.items()}
    sections = {"cluster", "network", "timing", "faults", "run"}
    if all(isinstance(tables.get(name, {}), dict) for name in sections):
        cluster = tables.get("cluster", {})
        if cluster.get("checkpoint_every", 0) is None:
            del cluster["checkpoint_every"]
        if old := {key: cluster.pop(key) for key in _MOVED if key in cluster}:
            _move(old, tables)
    return tables


def _move(old: dict[str, Any], tables: dict[str, Any]) -> None:
    """Put the values of former keys of [cluster] into the sections that have them now."""
    if "network" in tables:
        tables["network"] = _with_units(tables["network"])
    is_real = tables.get("run", {}).get("world") == "cluster"
    # A stored recipe has every default, and those of [cluster] did not apply to a simulation.
    is_synonym = old.keys() == {"checkpoint_every"}  # which has both names today
    used = {k: value for k, value in old.items() if is_real or is_synonym or value != _MOVED[k][2]}
    played = {key for key in _NOT_PLAYED if used.get(key)}
    new: dict[tuple[str, str], Any] = {}
    if played and is_real and not tables["run"].get("play"):
        new = {(s, k): value for key, (s, k, value) in _NOT_PLAYED.items() if key not in played}
    new |= {_MOVED[key][:2]: value for key, value in _with_units(used, ("rate",)).items()}
    if played:
        new["run", "play"] = True
    for (section, key), value in new.items():
        tables.setdefault(section, {})[key] = value
    if is_synonym:
        return
    renamed = ", ".join(f"cluster.{key} is now {'.'.join(_MOVED[key][:2])}" for key in old)
    values = ", ".join(f"{section}.{key} = {value!r}" for (section, key), value in new.items())
    notify_once(
        "old_name",
        f"keys of an earlier version: {renamed}" + (f"; read as {values}" if played else ""),
        severity="info",
    )


def _with_units(value: Any, keys: tuple[str, ...] = _RATES, read: list[str] | None = None) -> Any:
    """Return tables whose data rates, which were plain bytes per second, have their unit.

    Args:
        read: gets each such key with its new value, as text.
    """
    if isinstance(value, list):
        return [_with_units(item, keys, read) for item in value]
    if not isinstance(value, dict):
        return value
    rates = {key: f"{rate}B/s" for key, rate in value.items() if key in keys and _is_number(rate)}
    if read is not None:
        read += (f'{key} = "{rate}"' for key, rate in rates.items())
    return {key: _with_units(item, keys, read) for key, item in value.items()} | rates


def _is_number(value: object) -> bool:
    """Return whether a value is a finite number, which the first release also took in quotes."""
    try:
        return math.isfinite(float(str(value)))
    except ValueError:
        return False


def warn_of_weights(name: str, weights: str) -> None:
    """Warn of unit weights in a method that has no step size for mixing; it always took them."""
    if weights == "laplacian":
        notify_once(
            "weights_do_not_average",
            f'{name} with weights = "laplacian" does not average: pairs swap their parameters, and '
            f'on denser graphs the workers drift apart; take "metropolis"',
        )


def upgrade_method(name: Any, settings: Mapping[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return today's name and settings of a method.

    The first release's `gasloc` is today's `gasloc_accelerated`, with other defaults, or
    `gasloc_first` for the variants that the former does not have.
    """
    given = settings.keys()
    has_former_settings = not given.isdisjoint(_GASLOC_THEN) and given.isdisjoint(_GASLOC_NOW)
    if name != "gasloc" or not has_former_settings:
        return name, dict(settings)
    kept = _GASLOC_DEFAULTS | dict(settings)
    if any(kept.get(key, only) != only for key, only in _GASLOC_ONLY.items()):
        name = "gasloc_first"
    else:
        name = "gasloc_accelerated"
        kept = {key: value for key, value in kept.items() if key not in _GASLOC_ONLY}
    defaults = "".join(f", {k} = {v!r}" for k, v in _GASLOC_DEFAULTS.items() if k not in given)
    notify_once(
        "old_name",
        f"gasloc with {', '.join(sorted(given & _GASLOC_THEN))} is now method.name = "
        f"{name!r}{defaults}",
        severity="info",
    )
    return name, kept


def upgrade_identity(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that a checkpoint or a store compares, with today's `method`."""
    if "method" not in settings:
        return dict(settings)
    name, method = upgrade_method(settings["method"].get("name"), settings["method"])
    return {**settings, "method": method | {"name": name}}
