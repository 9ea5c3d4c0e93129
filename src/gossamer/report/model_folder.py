"""The `model/` of a launched run, which is replaced only while it is as its launcher wrote it."""

import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.checkpoint_folders import appear
from gossamer.core.files.run_files import MODEL, MODEL_LISTING


@contextmanager
def replacing_model(run: Path) -> Iterator[Path]:
    """Yield the path for a new folder, which then takes the place of a run's `model/`."""
    with tempfile.TemporaryDirectory(prefix=".model-", dir=run) as staging:
        yield Path(staging, MODEL)
        appear(Path(staging, MODEL), run / MODEL)
    (run / MODEL_LISTING).unlink(missing_ok=True)


def mark_as_launchers(run: Path) -> None:
    """Record that a launcher has written the files in a run's `model/`."""
    write_atomically(run / MODEL_LISTING, _listing(run / MODEL))


def has_launchers_model(run: Path) -> bool:
    """Return whether `model/` is as a launcher has left it."""
    listing = run / MODEL_LISTING
    return listing.is_file() and listing.read_text("utf-8") == _listing(run / MODEL)


def _listing(model: Path) -> str:
    files = sorted(path for path in model.rglob("*") if path.is_file())
    sizes = {path.relative_to(model).as_posix(): path.stat().st_size for path in files}
    return json.dumps({"schema_version": 1, "sizes": sizes})
