"""A launched run whose workers are programs of the user's own: from its plan to the summary."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import Field

from gossamer.cluster.changes import check_changes
from gossamer.cluster.coordinator.store import peek_state
from gossamer.cluster.model.results import read_summary
from gossamer.cluster.outcome import Outcome
from gossamer.cluster.process.data.position import ENDLESS
from gossamer.cluster.record.folder_settings import configurations_in
from gossamer.cluster.settings import CoordinatorSettings, check_given_rounds
from gossamer.core.checks import LOCAL_WORKERS_MAX, check_limit
from gossamer.core.files.atomic import PROGRAM_JSON, to_json, write_atomically
from gossamer.core.files.checkpoint_folders import LOCK, FolderLock, complete
from gossamer.core.files.metrics_file import METRICS, MetricsFile
from gossamer.core.files.run_files import (
    PROGRAM_MODEL,
    STORE_FILE,
    SUMMARY,
    SYNCER_GLOB,
    WORKER_GLOB,
)
from gossamer.core.settings import Settings
from gossamer.deployment import coordinator_of
from gossamer.errors import ConfigError, RunFailed
from gossamer.events import Failed
from gossamer.launch.local.launcher import launch_here
from gossamer.launch.local.local_sites import LOG, Work
from gossamer.launch.local.record import LaunchRecord
from gossamer.launch.local.resources import Needs, On, resources_of
from gossamer.launch.local.resuming import clear, first_round, step_offsets
from gossamer.launch.processes.programs import NOT_ATTACHED
from gossamer.launch.processes.rank_launchers import ranks_started_by
from gossamer.launch.program_method import method_to_store
from gossamer.launch.program_recipe import of_user_loops, program_settings
from gossamer.launch.results import RunResults, export_newest, write_results
from gossamer.launch.rollback import set_results_aside
from gossamer.launch.sites.site_file import PreparedSettings
from gossamer.launch.sites.site_programs import SiteOptions
from gossamer.launch.summary import summary_of
from gossamer.methods.auto_outer import is_auto
from gossamer.notices import notify
from gossamer.outer.rule import outer_values_in
from gossamer.recipe.loading import Recipe
from gossamer.report.run_folder import (
    RunFolder,
    claim_folder,
    claim_next,
    how_to_resume,
    read_json_object,
)
from gossamer.runtime.membership.persistence import stored_status
from gossamer.runtime.membership.protocol import Status, WorkerStatus
from gossamer.stored.settings import open_options


class LaunchedProgram(Settings):
    """The settings of a launched program, as `gossamer launch` was given them."""

    words: tuple[str, ...] = Field(min_length=1, description="command line of each worker")
    directory: Path = Field(description="working directory of the command")
    method: str = Field(description="NAME or NAME:key=value,...")
    workers: int = Field(ge=1, description="number of workers")
    rounds: int | None = Field(
        default=None, ge=1, description="number of rounds; if unset: the program gives the length"
    )
    changes: tuple[str, ...] = Field(default=(), description="further settings, each KEY=VALUE")
    on: On = Field(
        default="local", description="local: on this machine; ray: on the nodes of a Ray cluster"
    )
    cpus: int = Field(default=1, ge=1, description="CPUs that Ray reserves for each worker")
    gpus: int | None = Field(
        default=None, ge=0, description="GPUs of each worker; if unset: all workers see all GPUs"
    )
    attach: bool = Field(default=False, description="attach to an unedited Hugging Face Trainer")

    @classmethod
    def read(cls, folder: Path) -> LaunchedProgram:
        """Return the program of the run in a folder."""
        return cls(**open_options(read_json_object(folder / PROGRAM_JSON)))

    def resolved(self) -> tuple[Recipe, dict[str, Any]]:
        """Return the run's recipe, and the configuration that all workers must share."""
        found = of_user_loops(
            self.method,
            self.workers,
            self.rounds,
            self.changes,
            allowed=(*program_settings(), "cluster.restarts"),
            base=self.directory,
        )
        if self.on == "local":
            what = "--workers: workers on one machine"
            check_limit(self.workers, LOCAL_WORKERS_MAX, what, "give fewer, or use --on ray")
        return found


@dataclass(frozen=True)
class ProgramPlan:
    """A run to launch.

    Args:
        folder: the run's folder.
        run_id: the id of the run to resume; None: a new one.
        first_round: the round that it resumes from.
        earlier: the summary of its former end, whose failure stands unless it trains on.
        stored: the state of its former coordinator, whose goodput continues.
        ended: the status of a run that has its model, and lacks only the launcher's results.
    """

    asked: LaunchedProgram
    folder: Path
    run_id: str | None = None
    step_offsets: dict[int, int] = field(default_factory=dict)
    first_round: int = 0
    earlier: dict[str, Any] = field(default_factory=dict)
    stored: dict[str, Any] | None = None
    ended: Status | None = None


def new_run(given: Mapping[str, Any], changes: Sequence[str], out: Path | None) -> ProgramPlan:
    """Create the folder of a new run. Raises `ConfigError` for wrong settings or a used folder.

    Args:
        given: fields of `LaunchedProgram`.
        changes: KEY=VALUE of further settings.
    """
    if "workers" not in given:
        raise ConfigError("a program needs --workers too, such as --workers 2")
    method, others = method_to_store(given.get("method"), changes)
    given = {**given, "method": method}
    asked = LaunchedProgram(**given, changes=tuple(others), directory=Path.cwd())
    recipe, _ = asked.resolved()  # which refuses before anything is made
    asked = _with_values_of(asked, {})
    if out is None:
        out = claim_next(recipe.method.name)
    else:
        claim_folder(out)
    _write_settings(out, asked)
    return ProgramPlan(asked, out)


def stopped_run(folder: Path, given: Mapping[str, Any], changes: Sequence[str]) -> ProgramPlan:
    """Return the plan to resume the run in a folder. Raises `ConfigError`; see `new_run`."""
    set_results_aside(folder)
    if not (folder / PROGRAM_JSON).is_file():
        RunFolder(folder).settings()  # which refuses a folder without a run
        raise ConfigError(
            f"the workers of {str(folder)!r} run a recipe, not a program; continue the run "
            f"with: {how_to_resume(folder)}"
        )
    kept = LaunchedProgram.read(folder)
    if recorded := next(configurations_in(folder), None):
        kept = _with_values_of(kept, recorded["method"])
    _, old = kept.resolved()
    written, others = method_to_store(given.get("method", kept.method), changes)
    given = {**dict(kept), **given, "method": written, "changes": (*kept.changes, *others)}
    asked = LaunchedProgram(**given)
    asked = _with_values_of(asked, old["method"])
    recipe, new = asked.resolved()  # which refuses before anything is changed
    method = recipe.method
    is_finished = (folder / SUMMARY).is_file() and asked.rounds is not None
    if is_finished and (asked.rounds or 0) <= (kept.rounds or 0):
        raise ConfigError(
            f"the run in {str(folder)!r} has finished; nothing is left to do (for more rounds "
            f"add --rounds N)"
        )
    check_changes(old, new, has_syncers=method.num_syncers > 0, is_finished=is_finished)
    start = first_round(folder, asked.workers, asked.rounds or ENDLESS, method.num_syncers)
    ended = _end_without_checkpoint(folder, 0 if start is None else start[1])
    has_results = (folder / SUMMARY).is_file()
    if ended is not None and not has_results and (asked.rounds or 0) <= (kept.rounds or 0):
        return ProgramPlan(kept, folder, ended.run_id, ended=ended)
    if start is None and (has_results or ended is not None):
        raise ConfigError(
            f"the run in {str(folder)!r} has finished, and has no checkpoint to train on from; "
            f"its model stays as it is. Launch the programs again in a new folder"
        )
    start = start or _start_without_checkpoints(folder)
    if start is None:
        raise ConfigError(
            f"the run in {str(folder)!r} has no checkpoint: its programs saved none whole, or "
            f"gave another folder to `gossamer.join`; launch them again in a new folder"
        )
    run_id, rounds_done = start
    if asked.rounds is not None and asked.rounds < rounds_done:
        raise ConfigError(f"--rounds {asked.rounds}: {rounds_done} are done; give as many or more")
    FolderLock(folder).release()  # which refuses before anything is changed
    earlier = read_summary(folder)
    stored = peek_state(folder / STORE_FILE)
    if stored is not None and asked.rounds is not None:
        check_given_rounds(stored, new, remedy="leave --rounds out")
    if ended is not None:
        text = f"the run's last checkpoint is missing, so it trains on from round {rounds_done}"
        notify("lacks_last_checkpoint", text)
    clear(folder)
    (folder / SUMMARY).unlink(missing_ok=True)
    _write_settings(folder, asked)
    common_round = None if method.num_syncers else rounds_done
    offsets = step_offsets(folder, asked.workers, new, common_round)
    return ProgramPlan(asked, folder, run_id, offsets, rounds_done, earlier, stored)


def _end_without_checkpoint(folder: Path, saved_round: int) -> Status | None:
    """Return a run's status if its workers have finished, and their models are newer than that."""
    stored = peek_state(folder / STORE_FILE)
    if stored is None or stored["membership"]["phase"] != "ended":
        return None
    status = stored_status(stored)
    if any(row.phase == "running" for row in _workers(status)):  # it may lack the best model
        return None
    for model in folder.glob(f"{WORKER_GLOB}/{PROGRAM_MODEL}"):
        summary = read_summary(model.parent)
        if summary.get("run_id") == status.run_id and summary["rounds_completed"] > saved_round:
            return status
    return None


def _start_without_checkpoints(folder: Path) -> tuple[str, int] | None:
    """Return the run's id and round 0 if its workers began here, as on a disk without room for any.

    The run then resumes from its syncers' state, or else begins again.
    """
    from gossamer.cluster.checkpoints.checkpoint import OWNER

    if any(map(complete, folder.glob(WORKER_GLOB))):  # damaged ones, which a new start would remove
        return None
    for path in sorted(folder.glob(f"{WORKER_GLOB}/{OWNER}")):
        run_id, _, _ = path.read_text("utf-8").partition(" ")
        if run_id:
            text = "no worker has a checkpoint: the syncers' state is used, or the run begins again"
            notify("starts_anew", text)
            return run_id, 0
    return None


def _with_values_of(asked: LaunchedProgram, stored: Mapping[str, Any]) -> LaunchedProgram:
    """Return a program whose method names the outer values and the merge rule that a resume keeps.

    Args:
        stored: the method's settings in the run so far; empty for a new run.
    """
    recipe, _ = asked.resolved()
    method = recipe.method
    keeps_rule = stored.get("due_steps") is not None and getattr(method, "due_steps", 0) is None
    pairs = [f"due_steps={stored['due_steps']}"] if keeps_rule else []
    if is_auto(method):
        most = recipe.cluster.max_workers or asked.workers
        chosen = asked.rounds and method.outer_up_to(asked.workers, most, asked.rounds)
        if values := outer_values_in(stored) or chosen:
            pairs += ["outer=fixed", str(values).replace(" ", "")]
    comma = "," if "=" in asked.method else ":"  # a later KEY=VALUE replaces an earlier
    text = asked.method + comma + ",".join(pairs)
    return asked.model_copy(update={"method": text}) if pairs else asked


def _write_settings(folder: Path, asked: LaunchedProgram) -> None:
    text = to_json(asked.model_dump(mode="json"), indent=2) + "\n"
    write_atomically(folder / PROGRAM_JSON, text, is_private=True)  # the command may have secrets


def run_program(
    plan: ProgramPlan, metrics: str | None = None, *, verbose: bool = False
) -> RunResults:
    """Run, and write the results. Raises `Interrupted`, `ConfigError` or `RunFailed`."""
    asked = plan.asked
    folder = plan.folder
    recipe, _ = asked.resolved()
    needs = Needs(
        asked.workers,
        recipe.method.num_syncers,
        cpus=asked.cpus,
        gpus=asked.gpus,
        device="auto",
        ranks=ranks_started_by(asked.words),
    )
    lock = FolderLock(folder)
    try:
        if plan.ended is not None:
            return _complete(folder, plan.ended)
        resources = resources_of(asked.on, needs, recipe.cluster, folder)
        return launch_here(ProgramRecord(plan), resources, metrics, verbose=verbose)
    except ConfigError:
        if not any(complete(worker) for worker in folder.glob(WORKER_GLOB)):
            _discard(folder)  # or the same --out would be refused the next time
        raise
    finally:
        lock.release()


def _complete(folder: Path, status: Status) -> RunResults:
    """Write the results of a run that was killed after its training."""
    text = "the training had finished, so no program is started; only the results are written"
    notify("already_finished", f"{text}. To train on, resume the run once more", severity="info")
    results = write_results(folder, summary_of(folder, status), partial(export_newest, folder))
    if status.failure:
        raise Outcome("spoilt", status.failure).error()
    return results


def _discard(folder: Path) -> None:
    """Remove what was written for a run that was refused, and nothing that its programs wrote."""
    written: tuple[str, ...] = (PROGRAM_JSON, f"{STORE_FILE}*", f"{WORKER_GLOB}/{LOG}")
    written += (f"{SYNCER_GLOB}/{LOG}", f"{SYNCER_GLOB}/{LOCK}", METRICS, LOG)
    for pattern in (*written, LOCK, f"{WORKER_GLOB}/{LOCK}"):
        for file in folder.glob(pattern):
            file.unlink()
    for path in (*folder.glob(WORKER_GLOB), *folder.glob(SYNCER_GLOB), folder):
        if path.is_dir() and not any(path.iterdir()):
            path.rmdir()


class ProgramRecord(LaunchRecord):
    """The record of programs, which the launcher knows only from the coordinator's status."""

    def __init__(self, plan: ProgramPlan) -> None:
        self._plan = plan
        asked = plan.asked
        recipe, self._configuration = asked.resolved()
        settings = PreparedSettings(
            method=asked.method,
            workers=asked.workers,
            rounds=asked.rounds,
            # The others are the launcher's own.
            changes=tuple(c for c in asked.changes if not c.strip().startswith("cluster.")),
        )
        options = SiteOptions(words=asked.words, attach=asked.attach)
        work = Work(plan.folder, recipe, options, settings, asked.directory)
        # The summary is folded from the journals, so the totals need not continue.
        super().__init__(
            work, {"round": plan.first_round, "time_s": 0.0, "totals": {}}, plan.stored
        )
        self._about: dict[str, Any] = {
            "method": recipe.method.name,
            "workers": asked.workers,
            "syncers": recipe.method.num_syncers,
            "inner_steps": recipe.method.inner_steps,
            "seed": recipe.seed,
            "world": "cluster",
        }
        self._file: MetricsFile | None = None
        self._cannot_write = False
        self._generation = 0
        self._reported: dict[int, tuple[int, int]] = {}  # by worker: its incarnation and rounds
        self._restarts_exhausted = False

    def settings(self, listen: str) -> CoordinatorSettings:
        """Return the settings of the run's coordinator."""
        plan = self._plan
        store = plan.folder / STORE_FILE
        settings = coordinator_of(
            self.work.recipe, self._configuration, store=store, listen=listen, run_id=plan.run_id
        )
        return settings.model_copy(update={"step_offsets": plan.step_offsets})

    async def before_workers(self, stop: asyncio.Event) -> None:
        """Log the method's settings."""
        notify("default_method", f"method: {self._plan.asked.method}", severity="detail")

    def _write(self, kind: str, fields: Mapping[str, Any]) -> None:
        self._restarts_exhausted |= kind == "given_up"
        self._generation = max(self._generation, fields.get("generation", 0))
        carried = {"clock_s": time.time(), "generation": self._generation}
        settings = self._coordinator.settings
        try:
            if self._file is None or self._about["rounds"] != settings.rounds:
                file = MetricsFile(self._plan.folder)
                file.prepare()
                self._about |= {"rounds": settings.rounds, "settings": settings.configuration}
                self._about["run_id"] = self._coordinator.membership.run_id
                file.append("start", carried | self._about)
                self._file = file
            self._file.append(kind, {**carried, **fields})
        except OSError as error:
            if not self._cannot_write:
                self._cannot_write = True
                notify(
                    "journal_failed",
                    f"cannot write {METRICS}: {error}; the run continues without it",
                )

    def look(self) -> None:
        """Turn the coordinator's status into events, as a program's journal may be elsewhere."""
        for row in _workers(self._coordinator.status()):
            position = row.incarnation, row.rounds_completed
            if row.phase in ("running", "finished") and self._reported.get(row.worker) != position:
                self._reported[row.worker] = position
                known = {"worker", "loss", "utilization", "goodput", "bytes_sent"}
                fields = row.model_dump(include=known) | {"round": row.rounds_completed}
                self._write("reported", fields)
                self._on_boundary(row.worker, fields)
            if row.phase != "finished":
                self.finished.discard(row.worker)
            elif row.worker not in self.finished:
                self.finished.add(row.worker)
                self._write("end", {"worker": row.worker, "round": row.rounds_completed})

    async def finish(self) -> dict[str, Any]:
        """Return an earlier end's failure if it stands. Raises `RunFailed` if none has finished."""
        status = self._coordinator.status()
        if not self.finished:
            why = f"they did {self._fold.rounds_reported} of {status.num_rounds} rounds"
            if self._restarts_exhausted:
                why = "see above for why, and worker-*/log.txt"
            elif not _workers(status) and self._plan.asked.attach:
                why = NOT_ATTACHED
            elif not _workers(status):
                why = "none has joined it: do they call `gossamer.join`, and without an address?"
            reason = f"the programs have ended before the run: {why}"
            self._write("failed", dict(Failed(reason=reason)))
            raise RunFailed(reason)
        finished = [row for row in _workers(status) if row.worker in self.finished]
        rounds = max(row.rounds_completed for row in finished)
        if not status.failure and rounds == self._plan.earlier.get("rounds"):
            return {"failure": self._plan.earlier.get("failure")}
        return {}

    def write_results(self, summary: dict[str, Any]) -> RunResults:
        """Write the results, with the newest model in the workers' folders."""
        folder = self._plan.folder
        if missing := ", ".join(map(str, summary["missing"])):
            notify(
                "summary_incomplete",
                f"the summary lacks the times of worker {missing}: no complete journal in {folder}",
            )
        # A program may have given `gm.join` a folder of its own.
        has_model = any(folder.glob(f"{WORKER_GLOB}/{PROGRAM_MODEL}"))
        return write_results(folder, summary, partial(export_newest, folder) if has_model else None)


def _workers(status: Status) -> list[WorkerStatus]:
    """Return the rows of a status without those of syncers."""
    return [row for row in status.workers if row.role == "worker"]
