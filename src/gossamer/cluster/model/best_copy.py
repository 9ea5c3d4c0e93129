"""One copy of a run's best round, for a machine that will not reach the sites' folders.

It is the model that one site has evaluated. The mean of all sites' checkpoints would take up to two
copies from each. As a program, this writes the copy beside a worker that has ended:

    python -m gossamer.cluster.model.best_copy WORKER_FOLDER TARGET
"""

import asyncio
import sys
from contextlib import closing
from pathlib import Path

from gossamer.cluster.checkpoints.checkpoint import SHARED_MODEL
from gossamer.cluster.model.best_record import BestRecord
from gossamer.cluster.model.mirror import FileRequest, ModelFiles, SiteMirror
from gossamer.cluster.model.results import read_summary
from gossamer.cluster.model.selection import (
    SavedModel,
    Selection,
    Which,
    read_label,
    worker_folders_of,
)
from gossamer.core.files.checkpoint_folders import written_atomically
from gossamer.core.files.run_files import BEST
from gossamer.errors import GossamerError
from gossamer.runtime.membership.protocol import BestRound


def lacks_best(newest: Selection, best: BestRound) -> bool:
    """Return whether `gossamer export --best` needs other files than those of the newest model."""
    summaries = [read_summary(path.parent) for path in newest.paths.values() if newest.is_final]
    is_trainers_best = any("best" in own and not own.get("data_weights") for own in summaries)
    return best.round != newest.rounds and not is_trainers_best


def stands_alone(checkpoint: Path) -> bool:
    """Return False for a checkpoint that may fit only its own site's data."""
    label = read_label(checkpoint)
    return SHARED_MODEL in label or not label.get("data_weights")


class BestMirror(SiteMirror):
    """A mirror of the best round at the first site that has it, often the coordinator's machine."""

    _only_evaluated = True
    _source: int | None = None

    def _fetch(self, model: SavedModel) -> bool:
        if self._source is not None or not super()._fetch(model):
            return False
        if stands_alone(model.path.parent):
            self._source = model.worker
        return True

    def fetch_models(self, which: Which = BEST) -> Selection:
        selection = super().fetch_models(which)
        if self._source is not None:  # or an export would miss the other sites
            for folder in worker_folders_of(self.folder).values():
                BestRecord.read(folder, None).held_by(self._source).write(folder)
        return selection


async def write_best_copy(root: Path, target: Path) -> None:
    """Write the best round in a worker's folder to `target`, as a run's folder."""

    async def ask(request: FileRequest) -> bytes:
        return b"" if request.action == "close" else files.answer(request)

    with closing(ModelFiles(root)) as files, written_atomically(target) as folder:
        await BestMirror(folder, ask, worker_folders_of(root)).fetch(BEST)


if __name__ == "__main__":
    try:
        asyncio.run(write_best_copy(Path(sys.argv[1]), Path(sys.argv[2])))
    except (GossamerError, OSError) as error:
        sys.exit(str(error))
