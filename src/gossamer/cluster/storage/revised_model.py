"""Replaces a worker's final model by one with the weights that its program has set after its loop.

Such a model is *revised*. The summary says so, and the model from the loop's end stays beside it.
"""

import os
import shutil
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path

from torch import Tensor

from gossamer.cluster.storage.home import Home
from gossamer.cluster.storage.pretrained import complete_in_place
from gossamer.cluster.storage.results import read_summary, unrevised_in, write_summary
from gossamer.cluster.storage.tensor_file import write_tensors
from gossamer.cluster.storage.url_store import UrlStore
from gossamer.core.files.atomic import link_or_copy
from gossamer.core.files.checkpoint_folders import appear, written_atomically
from gossamer.core.files.run_files import (
    PROGRAM_MODEL,
    REVISED,
    REVISED_ELSEWHERE,
    SUMMARY,
    UNREVISED_MODEL,
)
from gossamer.errors import CheckpointError


def write_revised(
    root: Path,
    parts: Mapping[str, Mapping[str, Tensor]],
    required: Collection[str],
    values: Callable[[str], Tensor],
) -> None:
    """Write the model in the worker's folder `root` anew, with other values for some tensors.

    The program's model may be gone, so frozen weights, names and configuration come from the files.

    Args:
        parts: the new tensors on the meta device, by the model's subfolder and by name.
        required, values: the names that the files must have, and a function that makes a tensor.
            These names begin with the subfolder.

    Raises `CheckpointError` if the tensors do not fit the files, and `OSError`.
    """

    def values_in(prefix: str, name: str) -> Tensor:
        return values(prefix + name)

    merged = unrevised_in(root)
    with written_atomically(root / f".{REVISED}") as out:
        for part, tensors in parts.items():
            prefix = f"{part}." if part else ""
            path = out / part / "model.safetensors"
            path.parent.mkdir(exist_ok=True)
            write_tensors(path, tensors, partial(values_in, prefix))
            names = {name for name in tensors if prefix + name in required}
            if not complete_in_place(merged / part, path, names):
                raise CheckpointError(f"they do not fit the tensors in {merged / part}")
        _link_other_parts(merged, out, parts)
    adopt_revised(root, root / f".{REVISED}")


def save_revised(root: Path, parts: Collection[str], save: Callable[[Path], None]) -> None:
    """Replace the model in the worker's folder `root` by one of any form. Raises `OSError`.

    Args:
        save: writes a folder with the subfolders `parts`.
    """
    out = root / f".{REVISED}"
    save(out)
    _link_other_parts(unrevised_in(root), out, parts)
    adopt_revised(root, out)


def _link_other_parts(merged: Path, out: Path, parts: Collection[str]) -> None:
    """Give the model in `out` the files of the subfolders beside `parts`, such as an EMA's."""
    for path in filter(Path.is_file, merged.rglob("*")):
        name = path.relative_to(merged)
        if "/".join(name.parent.parts) not in parts and not (out / name).exists():
            (out / name).parent.mkdir(parents=True, exist_ok=True)
            link_or_copy(path, out / name)


def adopt_revised(root: Path, revised: Path) -> None:
    """Move the folder `revised` to the place of the model in a worker's folder. Raises `OSError`.

    After each of the steps, an export gives either the unrevised or the revised model.
    """
    summary = read_summary(root)
    if not summary.get(REVISED):
        with written_atomically(root / UNREVISED_MODEL) as kept:
            shutil.copytree(
                root / PROGRAM_MODEL, kept, copy_function=link_or_copy, dirs_exist_ok=True
            )
        unknown = dict.fromkeys(key for key in summary if key.startswith("eval_"))  # of a run alone
        write_summary(root, summary | unknown | {REVISED: True})
    _date_after(revised, root / PROGRAM_MODEL)
    appear(revised, root / PROGRAM_MODEL)


def note_revised_elsewhere(root: Path) -> None:
    """Record in a worker's folder that the first site may have a newer model. Raises `OSError`."""
    write_summary(root, read_summary(root) | {REVISED_ELSEWHERE: True})


def _date_after(revised: Path, former: Path) -> None:
    """Make each new file a second younger than the one that it replaces, at least.

    A launcher may have fetched that one, and rsync tells files apart by their size and second.
    """
    for path in filter(Path.is_file, revised.rglob("*")):
        replaced = former / path.relative_to(revised)
        if replaced.is_file() and not replaced.samefile(path):
            modified_s = max(path.stat().st_mtime, replaced.stat().st_mtime + 1)
            os.utime(path, (modified_s, modified_s))


def upload_results(home: Home) -> None:
    """Copy the models and the summary in a worker's folder to its URL, if it has one."""
    if home.url is None:
        return
    store = UrlStore(home.url)

    def replace(name: str) -> None:
        if name != SUMMARY and name in store.names():  # the new model may have other files
            store.remove(name)
        top = home.folder / name
        for path in filter(Path.is_file, [top, *sorted(top.rglob("*"))]):
            store.put(path, path.relative_to(home.folder).as_posix())

    for name in (UNREVISED_MODEL, PROGRAM_MODEL, SUMMARY):
        store.attempt(partial(replace, name))
