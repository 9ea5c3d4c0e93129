"""A run folder's `config.toml` and `data.json`."""

import math
import re
from collections.abc import Mapping
from typing import Any

from gossamer.notices import notify_once
from gossamer.stored.settings import is_causal_lm, open_configuration

_STORED = "# Every setting of the run, as it was understood."
_FORMAT = 8  # 2 in 0.6.0, and one more in each release; earlier files name none
RECIPE_HEADING = f"{_STORED} Format {_FORMAT}."
"""The first line of a run's own recipe."""

# Keys of [cluster] in 0.1.0: the section and key that have taken over, and the former default.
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


def open_run(text: str, tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe's tables, converted if its `text` is that of an earlier release's run."""
    if not _is_of_earlier_run(text):
        return dict(tables)
    opened: dict[str, Any] = {
        name: dict(table) if isinstance(table, Mapping) else table
        for name, table in open_configuration(tables).items()
    }
    if "network" in opened:
        opened["network"] = _with_units(opened["network"])
    sections = "cluster", "network", "timing", "faults", "run"
    if all(isinstance(opened.get(name, {}), dict) for name in sections):
        cluster = opened.get("cluster", {})
        moved = {key: cluster.pop(key) for key in _MOVED if key in cluster}
        _put_in_sections(moved, opened)
    return opened


def open_digests(
    digests: Mapping[str, str], text: str, tables: Mapping[str, Any]
) -> dict[str, str]:
    """Return the digests that a run's files must still have; its recipe is as in `open_run`.

    Up to 0.3.0, `causal_lm` read and scored its data in another way, which a notice says. In 0.2.0
    it also read a folder's README and test files, so the digest of several files tells nothing.
    """
    task = tables.get("task", {})
    if not _is_of_earlier_run(text) or not is_causal_lm(task) or task.get("revision", 1) > 1:
        return dict(digests)
    notify_once(
        "data_converted",
        "the run goes on at the same step, but with today's choice of files, tokens and loss, so "
        "it may repeat or skip some data, and its losses may jump",
    )
    return {name: own for name, own in digests.items() if name != "data" or "+" not in own}


def _is_of_earlier_run(text: str) -> bool:
    named = re.match(r" Format (\d+)\.", text.removeprefix(_STORED))
    return text.startswith(_STORED) and (named is None or int(named[1]) < _FORMAT)


def _put_in_sections(moved: dict[str, Any], tables: dict[str, Any]) -> None:
    """Put the values of former keys of [cluster] into the sections that have them now."""
    is_real = tables.get("run", {}).get("world") == "cluster"
    # A stored recipe has every default, and those of [cluster] did not apply to a simulation.
    used = {key: value for key, value in moved.items() if is_real or value != _MOVED[key][2]}
    played = {key for key in _NOT_PLAYED if used.get(key)}
    new: dict[tuple[str, str], Any] = {}
    if played and is_real and not tables["run"].get("play"):
        new = {(s, k): value for key, (s, k, value) in _NOT_PLAYED.items() if key not in played}
    new |= {_MOVED[key][:2]: value for key, value in _with_units(used, ("rate",)).items()}
    if played:
        new["run", "play"] = True
    for (section, key), value in new.items():
        tables.setdefault(section, {})[key] = value


def _with_units(value: Any, keys: tuple[str, ...] = _RATES) -> Any:
    """Return tables whose data rates, which were plain bytes per second, have their unit."""
    if isinstance(value, list):
        return [_with_units(item, keys) for item in value]
    if not isinstance(value, dict):
        return value
    rates = {key: f"{rate}B/s" for key, rate in value.items() if key in keys and _is_number(rate)}
    return {key: _with_units(item, keys) for key, item in value.items()} | rates


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and math.isfinite(value)
