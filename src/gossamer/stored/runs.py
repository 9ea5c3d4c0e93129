"""The files of a run's folder, other than checkpoints and a coordinator's store.

- `config.toml` and `data.json`: its recipe, and the digests of its data.
- Summaries, and journals, which are completed from those. Until 0.3.0 a journal had no "end" and
  syncers kept none. In 0.1.0 workers kept none either.
- Endings, which releases up to 0.9.0 told apart by their messages.
- `hosts.json` and the keys of a run over SSH.
- Token caches.
- Event tapes, which name the release that has written them only since 0.12.0.
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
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
_TOTALS = ("samples", "time_s", "train_time_s", "failed_transfers", "bytes_by_kind", "records")
_LABELS = {
    "stopped the run restarts, for a rollback": "stopped:restart",
    "finished the run restarts, for a rollback": "finished:restart",
    "refused the run has finished, with another program": "refused:changed",
    "spoilt the model was not delivered": "undelivered",
    "spoilt training has finished, but the model has not reached": "undelivered",
}
# A key that each release has added to a tape's line about a part; the newest first.
_NEW_KEYS = {
    "0.11.0": "eases_catch_up",
    "0.10.0": "logs_updates",
    "0.9.0": "estimates_whole_batch",
    "0.8.0": "awaits_busy_links",
    "0.7.0": "drops_stale_steps",
    "0.6.0": "trains_in_turns",
    "0.5.0": "works_beside_steps",
    "0.4.0": "bounds_predictions",
    "0.3.0": "estimates_tokens",
}
_FIRST = "0.2.0"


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


def open_verdict(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a summary's verdict. The first ones had no range for the time of one site alone."""
    ends = {key: saved.get(key) or saved["alone_s"] for key in ("alone_least_s", "alone_most_s")}
    return {**saved, **ends}


def summary_generation(summary: Mapping[str, Any], of_checkpoints: Iterable[int]) -> int | None:
    """Return a summary's generation. The first ones had none, but that of the last checkpoint."""
    generation: int | None = summary.get("generation", max(of_checkpoints, default=None))
    return generation


def is_of_final_average(summary: Mapping[str, Any]) -> bool:
    """Return whether a worker's final file is the run's model; in 0.1.0 it had its own weights."""
    return "generation" in summary


def is_cache_current(has_counts: bool, characters: Callable[[], str]) -> bool:
    """Return whether a token cache was read as today, given the `characters` that occur in it.

    The release that wrote no counts did not take a carriage return for a line end. Its other
    misreadings, such as of CSV, have keys that are no longer asked for.
    """
    return has_counts or "\r" not in characters()


def completed_journal(
    events: list[dict[str, Any]], summary: Mapping[str, Any]
) -> list[dict[str, Any]]:
    """Return a process's events, with those that only its summary tells of."""
    role = next((role for role in ("worker", "syncer") if role in summary), None)
    if role is None or any(event["kind"] == "end" for event in events):
        return events
    done = summary.get("rounds_completed", 0)
    end = {"kind": "end", "round": done, "failure": summary.get("failure")}
    if starts := [event for event in events if event["kind"] == "start"]:
        last = next((e["round"] for e in reversed(events) if e["kind"] == "round"), done)
        if starts[-1].get("run_id") != summary.get("run_id") or last != done:
            return events  # the summary is that of an earlier end
        times = {key: events[-1][key] for key in ("time_s", "clock_s") if key in events[-1]}
        return [*events, {"time_s": 0.0} | end | times]
    about = {key: summary.get(key) for key in (role, "run_id", "method", "workers", "seed")}
    events = [{"kind": "start", "time_s": 0.0, "world": "cluster", "settings": {}, **about}]
    end["totals"] = {"bytes_by_kind": {}} | {key: summary[key] for key in _TOTALS if key in summary}
    end["time_s"] = summary.get("time_s", 0.0)
    if summary.get("rates"):
        events.append({"kind": "rates", **summary["rates"]})
    if role == "worker":
        figures = {key: summary.get(key) for key in ("train_loss", "utilization")}
        figures["bytes_sent_total"] = summary.get("bytes_sent", 0)
        events.append(end | figures | {"kind": "round"})
    return [*events, end]


def current_outcome(line: str) -> str:
    """Return a line of an outcome file with today's label."""
    for beginning, label in _LABELS.items():
        if line.startswith(beginning):
            return f"{label} {line.partition(' ')[2]}"
    return line


def current_early_end(saved: dict[str, Any]) -> dict[str, Any]:
    """Return a stored early end, which has no reason today if nobody has asked for it."""
    if saved["reason"] == "the loops of all sites have ended":
        return {**saved, "reason": ""}
    return saved


def open_record(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of any version of hosts.json as those of the present one."""
    if fields["version"] == 1:
        fields = fields | {
            "version": 2,
            "workers": max(fields["indices"]) + 1,
            "was_stopped": fields["is_fetched"],  # that release always took the current code
            "has_model_here": fields["is_fetched"],
        }
    if fields["version"] in (2, 3, 4):  # later ones add fields that have defaults
        fields = fields | {"version": 5}
    return fields


def keys_in_run_folder(folder: Path) -> list[Path]:
    """Return the private keys that lie beside a hosts.json of version 4 or earlier."""
    patterns = ("certs", "coordinator.json", "site-[0-9]*.json")
    return [path for pattern in patterns for path in folder.glob(pattern)]


def release_of_tape(process: Mapping[str, Any], part: Mapping[str, Any]) -> str:
    """Return the release that has written these lines about a process and one of its parts."""
    by_keys = next((release for release, key in _NEW_KEYS.items() if key in part), _FIRST)
    return str(process.get("release", by_keys))
