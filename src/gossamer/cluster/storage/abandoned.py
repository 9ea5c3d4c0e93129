"""A folder's record of the run's rollbacks, and the files that these have abandoned.

Each step is a rename, and can be repeated: a process that is killed leaves the rest to the next.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable, Sequence
from pathlib import Path

from gossamer.errors import CheckpointError
from gossamer.membership.lineage import last_generation
from gossamer.membership.protocol import Rollback
from gossamer.utils.checkpoint_folders import check_version
from gossamer.utils.files import write_atomically
from gossamer.utils.run_files import FINAL, SUMMARY

ROLLBACKS = "rollbacks.json"
RESULTS = ("model", FINAL, SUMMARY)  # the summary last, as it has the generation of the others
SCHEMA_VERSION = 1


def read_rollbacks(folders: Iterable[Path], run_id: str | None) -> tuple[Rollback, ...]:
    """Return the newest list of a run's rollbacks in these folders. Raises `CheckpointError`."""
    found: list[tuple[Rollback, ...]] = [()]
    for path in (folder / ROLLBACKS for folder in folders):
        if not path.is_file():
            continue
        content = path.read_bytes()
        check_version(path, content, [SCHEMA_VERSION])
        try:
            document = json.loads(content)
            if document["run_id"] == run_id:
                listed = document["rollbacks"]
                found.append(tuple(Rollback.model_validate(b, strict=False) for b in listed))
        except (ValueError, KeyError, TypeError):
            raise CheckpointError(f"{path} is damaged; copy that of another worker") from None
    return max(found, key=last_generation)


def write_rollbacks(folder: Path, run_id: str, rollbacks: Sequence[Rollback]) -> None:
    """Record a run's rollbacks in a folder. Raises `OSError`."""
    listed = [back.model_dump() for back in rollbacks]
    document = {"schema_version": SCHEMA_VERSION, "run_id": run_id, "rollbacks": listed}
    folder.mkdir(parents=True, exist_ok=True)
    write_atomically(folder / ROLLBACKS, json.dumps(document))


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
