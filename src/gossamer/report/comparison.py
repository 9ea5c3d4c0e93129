"""A comparison's folder: a run folder for each entry, and `comparison.json` over them.

config.toml        the recipe that they have in common
methods.json       the runs in order: label, folder, method as it was written, changes, seed; and
                   "directory" and "is_plan" (see `Comparison`)
<folder>/          a run folder
tries/             a comparison of its own: the runs by which settings were tuned
comparison.json    {"schema_version", "rows": [...]}, once all are done: of each run "label", its
                   summary, "failure", "equal_time_s", "equal_time_eval_loss", "is_alone",
                   "target_loss", "time_to_target_s" and "speedup" (see `with_targets`); and
                   "over_seeds", a row for each label (see `gossamer.report.over_seeds`)
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch

from gossamer.core.files.atomic import SCHEMA_VERSION, to_json, write_atomically
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError
from gossamer.methods.base import Method
from gossamer.recipe.loading import (
    Recipe,
    dump_recipe,
    load_recipe,
    variant,
    with_changes,
    with_one_worker,
)
from gossamer.report.outcomes import Events, Row, reaching, row_of, row_so_far, with_equal_time
from gossamer.report.over_seeds import over_seeds
from gossamer.report.run_folder import (
    RunFolder,
    claim_folder,
    claim_next,
    how_to_resume,
    read_json_object,
)
from gossamer.stored.settings import open_changes, open_method_text
from gossamer.training.settings import OWN_STEPS, with_own_steps

_NAME_MAX = 200  # of a run's folder; file systems take 255 bytes

ALONE = "alone"  # in place of a written method: one worker alone
# Sections and keys of a recipe that mean nothing to one worker alone.
_NOT_ALONE = (
    "method",
    "network",
    "faults",
    "train.workers",
    "train.batch_sizes",
    "train.global_batch",
    "train.tokens",
)


@dataclass(frozen=True, slots=True)
class ComparedRun:
    """One run of a comparison.

    Args:
        label: its method and changes; runs that differ in nothing but their seed share it.
        folder: its name in the comparison's.
        written: the method, NAME[:key=value,...]; "" for the recipe's own; or `ALONE`.
        changes: KEY=VALUE for the recipe with that method.
        seed: None for the recipe's own.
    """

    label: str
    folder: str
    written: str
    changes: tuple[str, ...] = ()
    seed: int | None = None

    @classmethod
    def of(cls, saved: dict[str, Any]) -> ComparedRun:
        """Return the run of an entry in `methods.json`."""
        written = open_method_text(saved["written"])
        changes = tuple(open_changes(saved.get("changes", ())))
        return cls(saved["label"], saved["folder"], written, changes, saved.get("seed"))

    @property
    def name(self) -> str:
        """Return a name that no other run of the comparison has."""
        return self.label if self.seed is None else f"{self.label}, seed {self.seed}"

    @property
    def is_alone(self) -> bool:
        """Return whether this is the baseline of one worker alone."""
        return self.written == ALONE

    def recipe(self, base: Recipe, directory: Path | None = None) -> Recipe:
        """Return the run's own recipe. Raises `ConfigError` where there can be none.

        With other inner steps than the common recipe's it has as many rounds as make equally many
        steps, unless its rounds are changed, too: a run that trains longer is better by that alone.

        Args:
            base: the recipe that the runs have in common.
            directory: the folder that relative paths begin at; None: the working directory.
        """
        recipe = _with_method(base, self.written, directory)
        changes = list(self.changes)
        if self.seed is not None:
            changes.append(f"seed={self.seed}")
        if changes:
            recipe = with_changes(recipe, changes, base=directory)
        if self.is_alone:  # after the changes, which may make another worker the fastest
            recipe = with_one_worker(recipe)
        if "train.rounds" in map(key_of, self.changes):
            return recipe
        return with_steps_of(base, recipe)


def with_steps_of(other: Recipe, recipe: Recipe) -> Recipe:
    """Return `recipe` with as many rounds as make the inner steps of another one."""
    steps = other.train.rounds * other.method.inner_steps
    rounds = max(1, round(steps / recipe.method.inner_steps))
    return recipe.model_copy(update={"train": recipe.train.model_copy(update={"rounds": rounds})})


@dataclass(frozen=True, slots=True)
class Tuning:
    """Settings that are tuned before a comparison, for each of its labels.

    Args:
        ranges: KEY=LOW..HIGH.
        tries: runs for each label.
        seed: the random seed of the trials; no run of the comparison has it.
    """

    ranges: tuple[str, ...]
    tries: int
    seed: int


def key_of(change: str) -> str:
    """Return the KEY of KEY=VALUE."""
    return change.partition("=")[0].strip()


def _with_method(base: Recipe, written: str, directory: Path | None) -> Recipe:
    if written == ALONE:
        return base.model_copy(update={"method": with_one_worker(base).method})
    return variant(base, written, base=directory) if written else base


def _method_of(base: Recipe, written: str, directory: Path | None) -> Method:
    return _with_method(base, written, directory).method


def lacking_keys(
    base: Recipe, written: Sequence[str], keys: Sequence[str], directory: Path | None = None
) -> dict[str, list[str]]:
    """Return for each written method the varied keys that it lacks, while another method has them.

    Such a baseline runs without them. A key that all lack stays, so that it is refused.
    """

    def lacks(text: str, key: str) -> bool:
        method = _method_of(base, text, directory)
        section, _, rest = key.partition(".")
        name = rest.partition(".")[0]
        if text == ALONE:
            return section in _NOT_ALONE or f"{section}.{name}" in _NOT_ALONE
        if section == "method":
            return name not in type(method).model_fields
        return section == "train" and name in OWN_STEPS and method.makes_own_steps

    known = [key for key in keys if not all(lacks(text, key) for text in written)]
    return {text: [key for key in known if lacks(text, key)] for text in written}


def entries_of(
    written: Sequence[str],
    *,
    own: str = "",
    points: Sequence[Sequence[str]] = ((),),
    seeds: Sequence[int | None] = (None,),
    lacking: Mapping[str, Collection[str]] | None = None,
    alone_rounds: int | None = None,
) -> list[ComparedRun]:
    """Return a run for each method, each point of a sweep and each seed.

    Args:
        written: methods, each NAME[:key=value,...], or "" for the recipe's own.
        own: what the recipe's own method is called.
        points: the changed settings at each point of a sweep.
        lacking: see `lacking_keys`. Points that differ only in those keys give one run.
        alone_rounds: rounds of `ALONE`; None: as many as the others.

    Labels and folders of methods that are repeated get a number.
    """
    labels: set[str] = set()
    folders: set[str] = set()
    entries = []
    runs: list[tuple[str, tuple[str, ...]]] = []
    for text in written:
        left_out = (lacking or {}).get(text, ())
        kept = [tuple(c for c in point if key_of(c) not in left_out) for point in points]
        if left_out:  # points that differed only in those are one run
            kept = list(dict.fromkeys(kept))
        runs += [(text, point) for point in kept]
    for text, changes in runs:
        label = _unique(label_with(text or own, changes), labels)
        own_length = text == ALONE and alone_rounds is not None
        rounds = (f"train.rounds={alone_rounds}",) if own_length else ()
        for seed in seeds:
            name = label if len(seeds) == 1 else f"{label} seed {seed}"
            name = re.sub(r"[^A-Za-z0-9_.+=-]+", "-", name)[:_NAME_MAX].strip("-.") or "run"
            folder = _unique(name, folders, str.lower)  # some file systems ignore the case
            entries.append(ComparedRun(label, folder, text, (*changes, *rounds), seed))
    return entries


def label_with(name: str, changes: Sequence[str]) -> str:
    """Return a name followed by changes, written without the sections of their keys."""
    keys_and_values = (change.partition("=") for change in changes)
    pairs = (f"{key.rpartition('.')[2]}={value}" for key, _, value in keys_and_values)
    return " ".join([name, *pairs])


def with_targets(
    entries: Sequence[ComparedRun], rows: Sequence[Row], measured: Sequence[Events]
) -> list[dict[str, Any]]:
    """Return the rows with `is_alone`, and with how soon they reach the loss of one worker alone.

    A run's baseline has its seed, and its values of swept settings outside `[train]`, such as the
    model. Where that leaves several, as in a sweep of the learning rate, it is the best of them. A
    baseline that has failed or not ended sets no target.

    Args:
        rows: one for each entry, with `failure`.
        measured: each entry's events of the kind "measure".
    """
    alone = [(entry, row) for entry, row in zip(entries, rows, strict=True) if entry.is_alone]

    def baseline(entry: ComparedRun) -> Row | None:
        candidates = [
            (sum(c in entry.changes and not c.startswith("train.") for c in other.changes), row)
            for other, row in alone
            if other.seed == entry.seed
        ]
        most = max((shared for shared, _ in candidates), default=0)
        ended = [row for shared, row in candidates if shared == most and _has_final_loss(row)]
        return min(ended, key=lambda row: row["eval_loss"], default=None)

    return [
        {**row, "is_alone": entry.is_alone, **reaching(baseline(entry), events)}
        for entry, row, events in zip(entries, rows, measured, strict=True)
    ]


def _has_final_loss(row: Row) -> bool:
    is_summary = "rounds" in row  # `row_so_far` has only the rounds that are done
    return is_summary and row["failure"] is None and row.get("eval_loss") is not None


class Comparison:
    """Runs of one recipe that differ in method, settings or seed, in one folder.

    Attributes:
        tuning: what is still to be tuned before they can begin.
        directory: the working directory in which it was begun. Relative paths begin there.
        is_plan: nothing is trained, and the tensors are those of the model that
            `timing.parameters` stands for.
    """

    def __init__(
        self,
        path: Path,
        entries: Sequence[ComparedRun],
        tuning: Tuning | None = None,
        *,
        directory: Path | None = None,
        is_plan: bool = False,
    ) -> None:
        self.path = path
        self.entries = list(entries)
        self.tuning = tuning
        self.directory = directory or Path.cwd()
        self.is_plan = is_plan
        self._is_new = False
        self._made_folder = False

    @classmethod
    def create(
        cls,
        path: Path | None,
        recipe: Recipe,
        entries: Sequence[ComparedRun],
        *,
        stem: str = "compare",
        tuning: Tuning | None = None,
        directory: Path | None = None,
        is_plan: bool = False,
    ) -> Comparison:
        """Make a new folder; None: the next free `runs/<stem>-<n>`.

        A recipe without `run.threads` gets those that torch has in this process: the numbers depend
        on them, and some runs may be done later, in other processes.
        """
        if path is None:
            path = claim_next(stem)
            made_folder = True
        else:
            made_folder = claim_folder(path)
        run = recipe.run.model_copy(
            update={"threads": recipe.run.threads or torch.get_num_threads()}
        )
        comparison = cls(path, entries, tuning, directory=directory, is_plan=is_plan)
        comparison._is_new = True
        comparison._made_folder = made_folder
        common = dump_recipe(recipe.model_copy(update={"run": run}))
        try:
            write_atomically(path / "config.toml", common)
            comparison.plan(entries, tuning)
        except OSError:
            comparison.discard()  # or the same --out would be refused the next time
            raise
        return comparison

    @classmethod
    def reopen(cls, path: Path) -> Comparison:
        """Open the folder of a comparison. Raises `ConfigError` if it is not one."""
        if not is_comparison(path):
            resume = how_to_resume(path) if path.is_dir() else None
            more = "" if resume is None else f"; continue the run in it with: {resume}"
            raise ConfigError(f"{str(path)!r} is not the folder of a comparison{more}")
        content = read_json_object(path / "methods.json")
        entries = [ComparedRun.of(saved) for saved in content["methods"]]
        tuning = content.get("tuning")
        if tuning is not None:
            tuning = Tuning(**{**tuning, "ranges": tuple(tuning["ranges"])})
        directory = Path(content.get("directory", ""))
        return cls(
            path, entries, tuning, directory=directory, is_plan=content.get("is_plan", False)
        )

    def plan(self, entries: Sequence[ComparedRun], tuning: Tuning | None = None) -> None:
        """Set which runs there are, and what is to be tuned before them."""
        self.entries = list(entries)
        self.tuning = tuning
        content: dict[str, Any] = {
            "schema_version": SCHEMA_VERSION,
            "directory": str(self.directory),
            "is_plan": self.is_plan,
        }
        content["methods"] = [asdict(entry) for entry in entries]
        if tuning is not None:
            content["tuning"] = asdict(tuning)
        write_atomically(self.path / "methods.json", to_json(content, indent=2) + "\n")

    def recipe(self) -> Recipe:
        """Return the recipe that the runs have in common."""
        return load_recipe(self.path / "config.toml")

    def recipe_of(self, entry: ComparedRun) -> Recipe:
        """Return the recipe of one entry."""
        base = self.recipe()
        # The folder's recipe spells out the inner optimizer's defaults, which such a method would
        # refuse. What the user had set was checked before the folder was made.
        if _method_of(base, entry.written, self.directory).makes_own_steps:
            base = base.model_copy(update={"train": with_own_steps(base.train)})
        return entry.recipe(base, self.directory)

    def folder_of(self, entry: ComparedRun) -> RunFolder:
        """Return the run folder of one entry, which need not exist yet."""
        return RunFolder(self.path / entry.folder)

    def runs(self) -> list[RunFolder]:
        """Return the run folders of all entries."""
        return [self.folder_of(entry) for entry in self.entries]

    def runs_of_older_code(self) -> list[Path]:
        """Return the folders of runs that began before the user's own classes were changed."""
        runs = zip(self.runs(), self.entries, strict=True)
        begun = ((run, entry) for run, entry in runs if run.has_begun)
        return [run.path for run, entry in begun if run.has_other_code(self.recipe_of(entry))]

    def left(self) -> list[ComparedRun]:
        """Return the runs that have neither finished nor failed."""
        runs = zip(self.entries, self.runs(), strict=True)
        return [entry for entry, run in runs if not (run.is_finished or run.has_failed)]

    @property
    def has_results(self) -> bool:
        """Return whether some run has finished."""
        return any(run.is_finished for run in self.runs())

    def rows(self) -> list[dict[str, Any]]:
        """Return each run's summary with its label, how it failed and how it compares in time.

        A run that ended with an error has the figures that were known by then. Raises `ConfigError`
        where a run is missing.
        """
        if left := self.left():
            raise ConfigError(
                f"the comparison in {str(self.path)!r} has not finished ({left[0].name} is "
                f"missing); continue it with: {resume_command(self.path)}"
            )
        runs = self.runs()
        rows = []
        for entry, run in zip(self.entries, runs, strict=True):
            row = row_of(run) if run.is_finished else row_so_far(run.settings(), run.events())
            rows.append({"label": entry.label, **row})
        measured = [run.events("measure") for run in runs]
        return with_equal_time(with_targets(self.entries, rows, measured), measured)

    def discard(self) -> None:
        """Remove what `create` has made here, unless a run is in it."""
        if not self._is_new or any(path.is_dir() for path in self.path.iterdir()):
            return
        for name in ("methods.json", "config.toml"):
            (self.path / name).unlink(missing_ok=True)
        if self._made_folder:
            self.path.rmdir()

    def write(self) -> dict[str, Any]:
        """Write `comparison.json` and return its content."""
        rows = self.rows()
        labels = dict.fromkeys(entry.label for entry in self.entries)
        groups = [[row for row in rows if row["label"] == label] for label in labels]
        content = {
            "schema_version": SCHEMA_VERSION,
            "rows": rows,
            "over_seeds": over_seeds(groups),
        }
        write_atomically(self.path / "comparison.json", to_json(content, indent=2) + "\n")
        return content


def resume_command(path: Path) -> str:
    """Return the command that finishes a stopped comparison."""
    return gossamer_command("compare", "--resume", path)


def is_comparison(path: Path) -> bool:
    """Return whether the folder is one that `Comparison.create` has made."""
    return (path / "methods.json").is_file()


def _unique(name: str, taken: set[str], key: Callable[[str], str] = str) -> str:
    """Return the name, with a number if its `key` is taken, and add that key to `taken`."""
    candidate = name
    number = 1
    while key(candidate) in taken:
        number += 1
        candidate = f"{name}-{number}"
    taken.add(key(candidate))
    return candidate
