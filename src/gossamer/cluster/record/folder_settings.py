"""Reads the settings of a run from a process's folder, and finds earlier runs of the same ones."""

import json
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from gossamer.cluster.changes import PER_SITE
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
from gossamer.cluster.model.selection import read_label
from gossamer.cluster.record.tape import TAPE
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.metrics_file import METRICS
from gossamer.core.files.run_files import SYNCER_GLOB, WORKER_GLOB
from gossamer.stored.settings import open_configuration


class FolderSettings(NamedTuple):
    """The settings that a process has recorded of its run.

    Args:
        configuration: see `Job.configuration`.
        recipe: see `Job.recipe`; None if it has not written that.
    """

    configuration: dict[str, Any]
    recipe: dict[str, Any] | None = None


def settings_in(folder: Path, *, reads_whole_tape: bool = False) -> FolderSettings | None:
    """Return the newest settings in a process's journal, or else on its tape; None without both."""
    for event in reversed(list(_lines_with(folder / METRICS, b'"settings"'))):
        if event.get("kind") == "start":
            return FolderSettings(
                *map(open_configuration, (event["settings"], event.get("recipe") or None))
            )
    return settings_on_tape(folder, reads_whole_tape=reads_whole_tape)


def settings_on_tape(folder: Path, *, reads_whole_tape: bool = False) -> FolderSettings | None:
    """Return the first settings on a process's tape, or the newest; None without a tape."""
    lines = _lines_with(folder / TAPE, b'{"process"')  # mostly the first will do: a tape is long
    for line in reversed(list(lines)) if reads_whole_tape else lines:
        return FolderSettings(open_configuration(line["process"]["configuration"]))
    return None


def configurations_in(home: Path) -> Iterator[dict[str, Any]]:
    """Yield the configuration of each process with a folder in `home`; see `restart_warning`."""
    for run in _run_folders(home):
        for folder in (*run.glob(WORKER_GLOB), *run.glob(SYNCER_GLOB)):
            if recorded := settings_in(folder):
                yield recorded.configuration


def _lines_with(path: Path, part: bytes) -> Iterator[dict[str, Any]]:
    """Yield the lines of a JSON Lines file that contain `part`, as far as they can be read."""
    with suppress(OSError), path.open("rb") as file:
        for line in file:
            if part in line:
                with suppress(ValueError):
                    yield json.loads(line)


def restart_warning(
    home: Path,
    run_id: str,
    configuration: Mapping[str, Any],
    *,
    option: str,
    ignored: Collection[str] = (),
) -> str | None:
    """Return a warning if a run starts at round 0 although checkpoints of its settings exist.

    Args:
        home: where its processes make their folders. With "{run}" in it, each run has a folder of
            its own, and the sibling folders are searched.
        option: how the user names that folder, with {} for it.
        ignored: settings of the method that may differ, as the coordinator has chosen them.
    """
    found = [
        earlier
        for run in _run_folders(home)
        if (earlier := _earlier_run(run, run_id, configuration, ignored)) is not None
    ]
    if not found:
        return None
    _, run, what = max(found)
    more = f" ({len(found) - 1} older runs beside it have some too)" if len(found) > 1 else ""
    return (
        f"this run starts from round 0, but {run} has {what}{more}. To resume from them, stop all "
        f"processes, and start them again: the coordinator with a new --store, and the others with "
        f"{option.format(run)} and the indices that they had"
    )


def _run_folders(home: Path) -> list[Path]:
    parts = home.parts
    first = next((index for index, part in enumerate(parts) if "{run}" in part), None)
    if first is None:
        return [home]
    pattern = "/".join("*" if "{run}" in part else part for part in parts[first:])
    return sorted(Path(*parts[:first]).glob(pattern))


def _earlier_run(
    run: Path, run_id: str, configuration: Mapping[str, Any], ignored: Collection[str]
) -> tuple[float, Path, str] | None:
    """Return the time, the folder and a description of another run's checkpoints, if they fit."""
    processes = [*sorted(run.glob(WORKER_GLOB)), *sorted(run.glob(SYNCER_GLOB))]
    saved = []
    with suppress(OSError):  # of another user, or of a running run that has just removed one
        for folder in processes:
            merges = complete(folder, SyncerCheckpoints.stem)
            for number, checkpoint in (complete(folder) or merges).items():
                if number and read_label(checkpoint).get("run_id") != run_id:
                    saved.append((0 if merges else number, checkpoint.stat().st_mtime, folder))
    if not saved:
        return None
    rounds, time_s, _ = max(saved)
    folders = dict.fromkeys(folder for _, _, folder in saved)
    recorded = next(filter(None, map(settings_in, folders)), None)
    if recorded and _fixed(recorded.configuration, ignored) != _fixed(configuration, ignored):
        return None
    what = "checkpoints that may be" if recorded is None else "checkpoints"
    return time_s, run, f"{what} of the same recipe" + (f", up to round {rounds}" if rounds else "")


def _fixed(configuration: Mapping[str, Any], ignored: Collection[str]) -> dict[str, Any]:
    """Return the settings that cannot change when a run is resumed."""
    free = ("rounds", "workers", *PER_SITE)
    train = {k: v for k, v in configuration["train"].items() if k not in free}
    return {
        "seed": configuration["seed"],
        "task": configuration["task"],
        "train": train,
        "method": configuration["method"] | dict.fromkeys(ignored),
    }
