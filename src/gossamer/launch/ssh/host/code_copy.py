"""A node's site file and its copy of the working folder, and what a program writes there."""

import json
import os
import re
from contextlib import suppress
from pathlib import Path

from gossamer.launch.ssh.host.folders import CODE, make_root
from gossamer.launch.ssh.host.processes import EXIT
from gossamer.utils.files import write_atomically

_COPIED = "copied.json"  # in a node's folder: the names of the files that the launcher has sent
_NO_OUTPUT = re.compile(r"(__pycache__|checkpoint-\d+)/")


def prepare(folder: Path, site_file: str, files: list[str]) -> None:
    """Store the site file, and remove the former exit code and code that is not in `files`."""
    make_root()
    (folder / CODE).mkdir(parents=True, exist_ok=True)
    write_atomically(folder / f"{folder.name}.json", site_file, is_private=True)
    (folder / EXIT).unlink(missing_ok=True)
    for name in set(copied(folder)).difference(files):
        with suppress(FileNotFoundError, IsADirectoryError):  # a folder may have outputs by now
            (folder / CODE / name).unlink()
    write_atomically(folder / _COPIED, json.dumps(files))


def copied(folder: Path) -> list[str]:
    """Return the names of the files that the launcher has sent."""
    try:
        return list(json.loads((folder / _COPIED).read_bytes()))
    except FileNotFoundError:
        return []


def copies_of_other_runs(folder: Path) -> list[str]:
    """Return the project's other copies, relative to this node's, and the newest last."""
    run = folder.parent
    copies = sorted(run.parent.glob(f"*/site-*/{CODE}"), key=os.path.getctime)
    return [os.path.relpath(copy, folder / CODE) for copy in copies if run not in copy.parents]


def outputs(folder: Path) -> list[str]:
    """Return the files that the program has written, without a Trainer's checkpoints."""
    code = folder / CODE
    sent = set(copied(folder))
    sent_at_s = (folder / _COPIED).stat().st_mtime
    written = []
    for path in filter(Path.is_file, code.rglob("*")):
        name = str(path.relative_to(code))
        is_as_sent = name in sent and path.stat().st_mtime <= sent_at_s
        if not is_as_sent and not _NO_OUTPUT.search(name):
            written.append(name)
    return written
