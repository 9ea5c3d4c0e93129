"""A folder's record of the run's rollbacks, and the files that these have abandoned.

Each step is a rename, and can be repeated: a process that is killed leaves the rest to the next.
"""

import itertools
import json
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.checkpoint_folders import check_version
from gossamer.core.files.run_files import FINAL, SUMMARY, SYNCER_GLOB, UNREVISED_MODEL, WORKER_GLOB
from gossamer.errors import CheckpointError
from gossamer.runtime.membership.lineage import last_generation
from gossamer.runtime.membership.protocol import Rollback

ROLLBACKS = "rollbacks.json"
# The summary is last, as it has the generation of the others.
RESULTS = ("model", UNREVISED_MODEL, FINAL, SUMMARY)
SCHEMA_VERSION = 1


def read_rollbacks(folders: Iterable[Path], run_id: str | None) -> tuple[Rollback, ...]:
    """Return the newest list of a run's rollbacks in these folders. Raises `CheckpointError`."""
    return newest_record((folder / ROLLBACKS for folder in folders), run_id)[0]


def records_in(run: Path) -> list[Path]:
    """Return where a run's folder may record rollbacks: any of its processes may have been away."""
    return [own / ROLLBACKS for own in (run, *run.glob(WORKER_GLOB), *run.glob(SYNCER_GLOB))]


def records_of_stores(run: Path) -> list[Path]:
    """Return the records beside stores in a run's folder, above it, and in the working folder."""
    folders = (Path(), run, *run.resolve().parents)
    found = (path for folder in folders for path in folder.glob(f"*.{ROLLBACKS}"))
    return [path for path in found if os.access(path, os.R_OK)]


def newest_record(
    paths: Iterable[Path], run_id: str | None
) -> tuple[tuple[Rollback, ...], Path | None]:
    """Return the newest list of a run's rollbacks, and its file. Raises `CheckpointError`."""
    found: dict[Path | None, tuple[Rollback, ...]] = {None: ()}
    for path in paths:
        if not path.is_file():
            continue
        content = path.read_bytes()
        check_version(path, content, [SCHEMA_VERSION])
        try:
            document = json.loads(content)
            if document["run_id"] == run_id:
                listed = document["rollbacks"]
                found[path] = tuple(Rollback.model_validate(b, strict=False) for b in listed)
        except ValueError, KeyError, TypeError:
            raise CheckpointError(f"{path} is damaged; copy that of another worker") from None
    newest = max(found, key=lambda path: last_generation(found[path]))
    return found[newest], newest


def beside_store(store: Path) -> Path:
    """Return the file in which a coordinator records its run's rollbacks.

    It is for exports, which cannot open a locked store.
    """
    return Path(f"{store}.{ROLLBACKS}")


def write_rollbacks(path: Path, run_id: str, rollbacks: Sequence[Rollback]) -> None:
    """Record a run's rollbacks in a file. Raises `OSError`."""
    listed = [back.model_dump() for back in rollbacks]
    document = {"schema_version": SCHEMA_VERSION, "run_id": run_id, "rollbacks": listed}
    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(path, json.dumps(document))


def abandoned_name(rollbacks: Sequence[Rollback]) -> str:
    """Return the name of the folder for what the last rollback has abandoned."""
    return f"abandoned-generation-{last_generation(rollbacks)}"


def move_aside(path: Path, rollbacks: Sequence[Rollback]) -> None:
    """Move a file or folder, if it exists, to the abandoned ones; it replaces none."""
    if path.exists():
        folder = path.with_name(abandoned_name(rollbacks))
        folder.mkdir(exist_ok=True)
        targets = (folder / f"{path.name}{f'.{n}' if n else ''}" for n in itertools.count())
        path.rename(next(target for target in targets if not target.exists()))
