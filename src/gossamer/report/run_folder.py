"""The folder of a run: its files, and how it is created, resumed and read.

config.toml         the resolved recipe
data.json           checksums of the user's own code and data; the run resumes only with the same
                    data
metrics.jsonl       one event a line, with `schema_version` and `kind`
summary.json        the figures of the finished run
checkpoints/        from which a stopped run resumes (of a cluster run: worker-NNN/round-NNNNNN/)
workers.safetensors the parameters of each worker at the end, [M, P]
model.safetensors   the averaged model, or its adapters; model.json says how to build it
model/              the same as transformers or peft loads it, of tasks that can write it so;
                    a launched run always has it
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from safetensors.torch import load
from torch import Tensor

from gossamer.cluster.model.selection import newest_folder, result_in, select_models
from gossamer.core.class_loading import reference_to
from gossamer.core.files.atomic import (
    HOSTS_JSON,
    PROGRAM_JSON,
    SCHEMA_VERSION,
    digest_of_files,
    refuse_url,
    to_json,
    write_atomically,
)
from gossamer.core.files.checkpoint_folders import (
    FolderLock,
    complete,
    is_empty,
    newest_whole,
    sweep,
    written_atomically,
)
from gossamer.core.files.metrics_file import METRICS, MetricsFile, check_version
from gossamer.core.files.run_files import PROGRAM_MODEL, SUMMARY, WORKER_GLOB, round_of
from gossamer.core.files.stored_tensors import StoredTensors, save_atomically
from gossamer.core.files.text_files import read_text
from gossamer.core.introspection import implements
from gossamer.core.shell import gossamer_command
from gossamer.core.tracking import Tracking
from gossamer.errors import CheckpointError, ConfigError
from gossamer.recipe.loading import (
    Recipe,
    dump_recipe,
    flat,
    load_recipe,
    read_toml,
    recipe_tables,
)
from gossamer.sim.listener import Listener
from gossamer.stored.checkpoints import VERSIONS as CHECKPOINT_VERSIONS
from gossamer.stored.runs import open_digests
from gossamer.tasks.site_data import task_files
from gossamer.training.task import Exports, FineTunes, Task

if TYPE_CHECKING:
    from gossamer.sim.simulate import SimulationResult


DATA = "data.json"
_VERSIONED = (SUMMARY, "model.json")  # besides each line of metrics.jsonl


class RunFolder:
    """One run's files. `create` and `reopen` make it writable; reading needs neither."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._metrics: MetricsFile | None = None  # while it is writable
        self._lock: FolderLock | None = None
        self._made_here = False
        self._trackers: list[Tracking] = []

    @classmethod
    def create(cls, path: Path | None, recipe: Recipe) -> RunFolder:
        """Create a folder with `config.toml`; None: the next free `runs/<method>-<n>`.

        Raises `ConfigError` where `path` exists and is not an empty folder, and `OSError`, with
        nothing left in it, where the disk is full.
        """
        if path is None:
            path = claim_next(recipe.method.name)
            made_here = True
        else:
            made_here = claim_folder(path)
        folder = cls(path)
        folder._lock = FolderLock(path)
        folder._made_here = made_here
        try:
            write_atomically(path / "config.toml", dump_recipe(recipe))
            if digests := _digests_of_data(recipe) | _digest_of_code(recipe):
                write_atomically(path / DATA, to_json(digests, indent=1))
            folder._open_metrics()
        except OSError:
            folder.discard()
            raise
        return folder

    def reopen(self, recipe: Recipe | None = None) -> Path:
        """Make a run's folder writable again; returns the checkpoint to resume from.

        The metrics are truncated at the checkpoint, and a finished run loses its summary.
        A `recipe` replaces the stored one. Raises `ConfigError` where there is
        no checkpoint, and `CheckpointError` where all are damaged.
        """
        checkpoint = newest_whole(self.checkpoints, CHECKPOINT_VERSIONS)
        if checkpoint is None:
            raise ConfigError(
                f"the run in {str(self.path)!r} has no checkpoint; start it again in a new "
                f"folder: {gossamer_command('train', self.path / 'config.toml')}"
            )
        self._reopen_at(recipe, round_of(checkpoint))
        sweep(self.checkpoints)
        return checkpoint

    def reopen_after(self, recipe: Recipe, rounds: int | None) -> dict[str, Any] | None:
        """Make a stopped cluster run writable again, to continue after so many rounds.

        The metrics are truncated after `rounds`; with None all are kept, as what syncers have
        merged stays merged. Returns the last event with the run's totals.
        """
        self._reopen_at(recipe, rounds)
        kinds = ("round",) if rounds is not None else ("round", "stopped")
        totals = [event for event in self.events() if event["kind"] in kinds]
        return totals[-1] if totals else None

    def _reopen_at(self, recipe: Recipe | None, rounds: int | None) -> None:
        check_folder_version(self.path)
        self.events()  # refuses lines of another version, before anything is changed
        self._lock = FolderLock(self.path)
        (self.path / SUMMARY).unlink(missing_ok=True)
        if recipe is not None:
            if (self.path / DATA).is_file():  # they belong to the recipe's format
                write_atomically(self.path / DATA, to_json(self._digests(), indent=1))
            write_atomically(self.path / "config.toml", dump_recipe(recipe))
        self._truncate_metrics(rounds)
        self._open_metrics()

    def latest_checkpoint(self) -> Path | None:
        """Return the newest complete checkpoint, which may be damaged; None where there is none."""
        found = list(complete(self.checkpoints).values())
        return found[-1] if found else None

    @property
    def checkpoints(self) -> Path:
        return self.path / "checkpoints"

    @property
    def has_begun(self) -> bool:
        return (self.path / "config.toml").is_file()

    @property
    def is_finished(self) -> bool:
        return (self.path / SUMMARY).is_file()

    @property
    def has_result(self) -> bool:
        """Return whether the folder is that of a finished run, or holds a model without a run.

        A replay leaves a model without events or summary. A resumed run has events, and its model
        is outdated until it has finished again.
        """
        has_model = (self.path / "model.safetensors").is_file()
        return self.is_finished or (has_model and not self.events())

    @property
    def has_failed(self) -> bool:
        """Return whether the run ended with an error that it would end with again."""
        return [event["kind"] for event in self.events()[-1:]] == ["failed"]

    def recipe(self) -> Recipe:
        """Return the resolved recipe. Raises `ConfigError` where this is no run folder."""
        self._check_is_run()
        return load_recipe(self.path / "config.toml")

    def check_data(self, recipe: Recipe) -> None:
        """Raise `ConfigError` where the data have changed since the run began."""
        if not (self.path / DATA).is_file():
            return
        kept = self._digests()
        for name, digest in _digests_of_data(recipe).items():
            if digest != kept.get(name, digest):
                given = getattr(recipe.task, name) or "the model's own"
                raise ConfigError(
                    f"cannot resume {str(self.path)!r}: the files of task.{name} ({given}) have "
                    f"changed since the run began; put them back, or start a new run"
                )

    def _digests(self) -> dict[str, str]:
        """Return the digests of the files with which the run began."""
        recipe = self.path / "config.toml"
        return open_digests(
            read_json_object(self.path / DATA), read_text(recipe), read_toml(recipe)
        )

    def has_other_code(self, recipe: Recipe) -> bool:
        """Return whether the files of the user's own classes have changed since the run began."""
        file = self.path / DATA
        kept = read_json_object(file) if file.is_file() else {}
        return any(kept.get(name, now) != now for name, now in _digest_of_code(recipe).items())

    def settings(self) -> dict[str, Any]:
        """Return the settings by dotted key. Raises `ConfigError` where this is no run folder."""
        self._check_is_run()
        return dict(flat(read_toml(self.path / "config.toml")))

    def summary(self) -> dict[str, Any]:
        """Return `summary.json`. Raises `ConfigError` unless this is a finished run."""
        self._check_is_run()
        if not self.is_finished:
            resume = how_to_resume(self.path)
            done = max((event["round"] for event in self.events("round")), default=0)
            is_program = self.settings().get("task.name") == "program"
            rounds = f"rounds={done}" if is_program else f"--set train.rounds={done}"
            end = f"; to end it now, add {rounds}" if done else ""
            raise ConfigError(
                f"the run in {str(self.path)!r} has not finished; continue it with: {resume}{end}"
            )
        return read_json_object(self.path / SUMMARY)

    def events(self, kind: str | None = None) -> list[dict[str, Any]]:
        """Return the events in `metrics.jsonl`, of one kind if given, without a torn last line.

        Raises `CheckpointError` where another line is damaged.
        """
        events = MetricsFile(self.path).read()
        return [event for event in events if kind is None or event["kind"] == kind]

    def record(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Append an event, and hand it to the operating system at once."""
        if self._metrics is None:
            raise ConfigError(f"the run folder {str(self.path)!r} is open for reading only")
        self._metrics.append(kind, fields)
        for tracker in self._trackers:
            tracker(kind, fields)

    def track(self, recipe: Recipe) -> None:
        """Pass what is recorded from now on to the recipe's trackers as well.

        Raises `ConfigError` where the package of one is not installed.
        """
        settings = recipe_tables(recipe) if recipe.run.track else {}
        for tracker in recipe.run.track:
            self._trackers.append(
                Tracking(tracker, name=self.path.name, folder=self.path, settings=settings)
            )

    def write_summary(self, summary: Mapping[str, Any]) -> None:
        content = {"schema_version": SCHEMA_VERSION, **summary}
        write_atomically(self.path / SUMMARY, to_json(content, indent=2) + "\n")

    def write_parameters(
        self, recipe: Recipe, parameters: Tensor, averaged: Mapping[str, Tensor]
    ) -> None:
        """Write the workers' vectors [M, P], and the averaged model with how to build it."""
        workers = {"parameters": parameters.detach().contiguous().cpu()}
        save_atomically(self.path / "workers.safetensors", workers)
        model = {name: value.detach().clone().contiguous() for name, value in averaged.items()}
        save_atomically(self.path / "model.safetensors", model)
        about = {
            "schema_version": SCHEMA_VERSION,
            "task": recipe.task.name,
            "model": recipe.task.architecture,
            "sequence_length": recipe.train.sequence_length,
        }
        write_atomically(self.path / "model.json", to_json(about, indent=2) + "\n")

    def export_model(self, task: Task, averaged: Mapping[str, Tensor]) -> None:
        """Write the averaged model for other programs into `model/`, if the task can do that.

        Raises `OSError` where the disk is full; nothing half-written stays.
        """
        if not implements(task, Exports):
            return
        with written_atomically(self.exported) as temporary:
            task.export(averaged, temporary)
        self.note_chat(task)

    def note_chat(self, task: Task) -> None:
        """Record whether the model was trained on chats, as `sample` cannot ask the data."""
        if implements(task, FineTunes) and task.is_chat:
            about = read_json_object(self.path / "model.json") | {"chat": True}
            write_atomically(self.path / "model.json", to_json(about, indent=2) + "\n")

    def write_results(self, recipe: Recipe, task: Task, result: SimulationResult) -> None:
        """Write the results of a simulated run.

        Parameters come first, so that a summary means that everything is there.
        """
        if recipe.run.numerics == "real":
            self.write_parameters(recipe, result.parameters, result.averaged)
            self.export_model(task, result.averaged)
        self.write_summary(result.summary)

    @property
    def exported(self) -> Path:
        return self.path / "model"

    def averaged_model(self) -> dict[str, Tensor]:
        """Return the tensors of the run's model by name; of a program's, as `export` has them."""
        saved = self._program_model()
        if saved is not None:
            return {
                ".".join([*path.parent.relative_to(saved).parts, name]): tensor
                for path in sorted(saved.rglob("*.safetensors"))
                for name, tensor in StoredTensors(path).items()
            }
        return self._tensors("model.safetensors")

    def worker_parameters(self) -> Tensor:
        """Return the workers' parameters at the end of the run, [M, P]."""
        return self._tensors("workers.safetensors")["parameters"]

    def close(self) -> None:
        """Close the metrics; the folder can still be read."""
        while self._trackers:
            self._trackers.pop().close()
        self._metrics = None
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def discard(self) -> None:
        """Remove a folder that `create` has made for a run which was then refused."""
        self.close()
        for name in (METRICS, "config.toml", DATA):
            (self.path / name).unlink(missing_ok=True)
        if self._made_here and not any(self.path.iterdir()):
            self.path.rmdir()

    def _check_is_run(self) -> None:
        if not self.path.is_dir():
            raise ConfigError(f"no folder {str(self.path)!r}; give the folder of a run")
        is_comparison = (self.path / "methods.json").is_file()
        if is_comparison or not self.has_begun:
            reason = "a comparison" if is_comparison else "not a run: it has no config.toml"
            runs = sorted(str(file.parent) for file in self.path.glob("*/config.toml"))
            advice = f"; give one of the runs in it: {', '.join(runs)}" if runs else ""
            raise ConfigError(f"{str(self.path)!r} is {reason}{advice}")
        check_folder_version(self.path)

    def _program_model(self) -> Path | None:
        """Return the folder of the model, if programs have trained it and finished."""
        run = self.path.parent if self.path.match(WORKER_GLOB) else self.path
        run = newest_folder(run)
        if result_in(run) != PROGRAM_MODEL:
            return None
        selection = select_models(run, result=PROGRAM_MODEL)
        if not selection.is_final:
            return None
        return next(iter(selection.paths.values()))

    def _tensors(self, name: str) -> dict[str, Tensor]:
        path = self.path / name
        if not (self.has_result and path.is_file()):
            is_worker = self.path.match(WORKER_GLOB)
            if not self.has_begun and (is_worker or any(self.path.glob(WORKER_GLOB))):
                run = self.path.parent if is_worker else self.path
                export = gossamer_command("export", run)
                raise ConfigError(
                    f"this run's workers keep their own models; write their mean with: {export}"
                )
            self._check_is_run()
            try:
                self.summary()
            except ConfigError as error:
                if any(map(complete, (self.checkpoints, *self.path.glob(WORKER_GLOB)))):
                    export = gossamer_command("export", self.path)
                    error.add_note(f"{export} writes the model of its newest checkpoint")
                raise
            raise ConfigError(
                f'the run in {str(self.path)!r} has no {name}: with numerics = "none" nothing was '
                f"trained"
            )
        return load(path.read_bytes())

    def _open_metrics(self) -> None:
        self._metrics = MetricsFile(self.path.absolute())  # a task may change the directory
        self._metrics.prepare()

    def _truncate_metrics(self, rounds: int | None) -> None:
        """Remove the events after the checkpoint of `rounds`, as those rounds are repeated.

        None: only a torn last line.
        """
        events = self.events()
        for index, event in enumerate(events):
            if event["kind"] == "checkpoint" and event.get("round") == rounds:
                events = events[: index + 1]
                break
        # The line of a checkpoint is missing where the run was killed before it was written.
        kept = [e for e in events if rounds is None or e.get("round", 0) <= rounds]
        kept = [e for e in kept if e["kind"] != "end"]  # of a run that gets more rounds
        MetricsFile(self.path).replace(kept)


@dataclass(frozen=True, slots=True)
class FolderListener:
    """Writes each event of a run into its folder and passes everything on to another listener."""

    folder: RunFolder
    other: Listener

    def on_start(self, total_steps: int, start_steps: int) -> None:
        self.other.on_start(total_steps, start_steps)

    def on_steps(self, num_steps: int) -> None:
        self.other.on_steps(num_steps)

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        self.folder.record(kind, fields)
        self.other.on_event(kind, fields)


def _digests_of_data(recipe: Recipe) -> dict[str, str]:
    """Return digests of the user's own files by setting, but for what checkpoints have."""
    return {
        name: digest_of_files(path for path in paths if path.is_file())  # one may be gone since
        for name, paths in task_files(recipe.task, recipe.train).items()
        if name != "model" or not recipe.task.checkpoints_have_model
    }


def _digest_of_code(recipe: Recipe) -> dict[str, str]:
    """Return a digest of the files with the method and task that a recipe names, if any."""
    own = [kind for kind in (type(recipe.method), type(recipe.task)) if reference_to(kind)]
    files = [Path(inspect.getfile(kind)) for kind in own]
    return {"code": digest_of_files(files)} if files else {}


def how_to_resume(path: Path) -> str | None:
    """Return what continues the run or comparison in `path`; None where there is none to continue.

    That is a command, or a call in the user's program, which alone can make its task.
    """
    if (path / SUMMARY).is_file() or (path / "comparison.json").is_file():
        return None
    if (path / "methods.json").is_file():
        return gossamer_command("compare", "--resume", path)
    if (path / PROGRAM_JSON).is_file() or (path / HOSTS_JSON).is_file():
        return gossamer_command("launch", "--resume", path)
    if not (path / "config.toml").is_file():
        return None
    settings = RunFolder(path).settings()
    if settings.get("task.name") == "program":
        checkpoints = str(path / "checkpoints")
        return f"gossamer.simulate(..., resume={checkpoints!r}), with a new folder as `out`"
    command = "launch" if settings.get("run.world") == "cluster" else "train"
    return gossamer_command(command, "--resume", path)


def claim_folder(path: Path) -> bool:
    """Make `path`; True where it did not exist. Raises `ConfigError` where something is in it."""
    refuse_url(path)
    if path.exists() and not path.is_dir():
        raise ConfigError(f"--out {str(path)!r} is a file; give a folder")
    if path.is_dir():
        if not is_empty(path):
            resume = how_to_resume(path)
            more = "" if resume is None else f", or continue the run in it with: {resume}"
            raise ConfigError(
                f"{str(path)!r} is not empty and is not overwritten; choose another --out{more}"
            )
        return False
    try:
        make_folder(path, exist_ok=False)
    except FileExistsError:
        raise ConfigError(
            f"{str(path)!r} was made by another run just now; choose another --out"
        ) from None
    return True


def claim_next(stem: str, parent: Path = Path("runs")) -> Path:
    """Make `runs/<stem>-<n>`, n being the smallest number above all that are there."""
    pattern = re.compile(re.escape(stem) + r"-(\d+)")
    while True:
        names = [p.name for p in parent.iterdir()] if parent.is_dir() else []
        matches = map(pattern.fullmatch, names)
        taken = [int(match.group(1)) for match in matches if match]
        path = parent / f"{stem}-{max(taken, default=0) + 1}"
        try:
            make_folder(path, exist_ok=False)
        except FileExistsError:
            continue  # another process took the number a moment ago
        return path


def make_folder(path: Path, *, exist_ok: bool = True) -> None:
    """Make `path` with its parents; `ConfigError` where that cannot be.

    Raises `FileExistsError` where it is there already and `exist_ok` is false.
    """
    try:
        path.mkdir(parents=True, exist_ok=exist_ok)
    except OSError as error:
        if isinstance(error, FileExistsError) and not exist_ok:
            raise
        raise ConfigError(
            f"cannot make the folder {str(path)!r}: {error.strerror}; name another with --out DIR"
        ) from None


def write_file(path: Path, content: bytes | str) -> None:
    """Write a file, and make its folder where there is none. Raises `ConfigError` and `OSError`."""
    make_folder(path.parent)
    write_atomically(path, content)


def read_json_object(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file of Gossamer's. Raises `CheckpointError` if damaged."""
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise CheckpointError(f"cannot read {str(path)!r}: {error}") from None
    if not isinstance(content, dict):
        raise CheckpointError(f"{str(path)!r} is damaged: it does not hold a JSON object")
    check_version(path, content)
    return content


def check_folder_version(path: Path) -> None:
    """Raise `UnknownVersion` where a release with another layout has written to a run's folder."""
    texts = {file: file.read_bytes() for file in path.glob("*.json") if file.name in _VERSIONED}
    metrics = path / METRICS
    if metrics.is_file():
        with metrics.open("rb") as lines:
            texts[metrics] = lines.readline()
    for file, text in texts.items():
        with suppress(json.JSONDecodeError, UnicodeDecodeError):  # damage is for its reader to name
            check_version(file, json.loads(text))
