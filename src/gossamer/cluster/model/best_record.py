"""`best.json`: the coordinator's verdict on a run's best round, as a folder has last heard it."""

from pathlib import Path

from gossamer.core.files.checkpoint_folders import check_version, partial_of
from gossamer.core.files.run_files import BEST_RECORD, WORKER_GLOB
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import BestRound, BestVerdict
from gossamer.runtime.message_base import Message

SCHEMA_VERSION = 1
NO_BEST = (
    "--best: the run records no round that was both saved and evaluated on all its data (see "
    "measure.every, and evaluate= of gm.join); leave --best out for the newest model"
)


class BestRecord(Message):
    """A verdict, and the worker's own losses of the saved rounds that wait for a later one."""

    schema_version: int = SCHEMA_VERSION
    run_id: str | None
    verdict: BestVerdict | None = None
    waiting: dict[int, float] = {}  # pydantic copies it

    @property
    def rounds(self) -> tuple[int, ...]:
        """Return the best round, and then those that may turn out to be."""
        best = self.verdict.best if self.verdict else None
        return (best.round, *self.waiting) if best else tuple(self.waiting)

    def held_by(self, worker: int) -> BestRecord:
        """Return the record for a copy of the run that has the best round of one worker only."""
        if self.verdict is None or self.verdict.best is None:
            return self
        best = self.verdict.best.model_copy(update={"workers": (worker,)})
        return self.model_copy(update={"verdict": self.verdict.model_copy(update={"best": best})})

    @classmethod
    def read(cls, folder: Path, run_id: str | None) -> BestRecord:
        """Return a folder's record of a run (None: of any), or an empty one."""
        if (path := folder / BEST_RECORD).is_file():
            check_version(path, content := path.read_bytes(), [SCHEMA_VERSION])
            try:
                record = cls.model_validate_json(content)
            except ValueError:
                notify("checkpoint_damaged", f"{path} is damaged, and left out")
            else:
                if run_id in (None, record.run_id):
                    return record
        return cls(run_id=run_id)

    def write(self, folder: Path) -> None:
        """Replace a folder's record. This runs in the event loop, so it waits for no disk."""
        path = folder / BEST_RECORD
        try:
            folder.mkdir(parents=True, exist_ok=True)
            partial_of(path).write_text(self.model_dump_json(), "utf-8")
            partial_of(path).replace(path)
        except OSError as error:
            notify("checkpoint_failed", f"cannot record the best round in {path}: {error.strerror}")


def best_in(run: Path, run_id: str | None, final_round: int) -> BestRound:
    """Return the best round by the newest record in a run's folders. Raises `ConfigError`.

    Warns if the record ends before `final_round`, which is 0 for an unfinished run.
    """
    folders = (run, *run.glob(WORKER_GLOB))
    verdict = BestVerdict.newest(BestRecord.read(folder, run_id).verdict for folder in folders)
    if verdict is None or verdict.best is None:
        raise ConfigError(NO_BEST)
    if verdict.judged < final_round:
        notify(
            "final_not_compared",
            f"--best: these files record no held-out loss after round {verdict.judged}, so the "
            f"final model (round {final_round}) was not compared; leave --best out to get it",
        )
    return verdict.best
