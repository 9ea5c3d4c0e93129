"""Recipes: TOML files with all settings of a run, read, checked and written back.

A recipe is refused as a whole and early: `load_recipe` finds every fault of spelling and value,
`gossamer.recipe.validation.prepare` those that need the model and the data. Neither makes a file.
"""

import contextlib
import fnmatch
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

import tomli_w
from pydantic import BaseModel, BeforeValidator, Field, SerializeAsAny, ValidationError

from gossamer.cluster.settings import ClusterSettings
from gossamer.core.checks import CLUSTER_WORKERS_MAX, SYNCERS_MAX, check_limit, shortened
from gossamer.core.class_loading import located, reference_to
from gossamer.core.files.text_files import find_file, parse_toml, read_text
from gossamer.core.settings import Scope, Settings, explain
from gossamer.core.tracking import TrackerName
from gossamer.core.units import WITH_UNITS, units_needed
from gossamer.errors import ConfigError, nearest
from gossamer.methods import METHODS, PRESETS, Method, find_method
from gossamer.methods.auto_outer import resolve_outer, without_replaced_outer
from gossamer.methods.base import training_of
from gossamer.notices import notify_once
from gossamer.outer.rule import outer_values_in
from gossamer.recipe.overrides import apply_overrides, parse_value, split_outside_brackets
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.membership.settings import Interval
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import Faults
from gossamer.sim.network.links import Network
from gossamer.stored.runs import RECIPE_HEADING, open_run
from gossamer.tasks.registry import find_task
from gossamer.tasks.settings import ProgramSettings, TaskSettings, TextSettings
from gossamer.tasks.site_data import locate_task
from gossamer.training.settings import Training, with_own_steps


class RunSettings(Settings):
    """`[run]`: simulated or real, checkpoints, threads."""

    world: Annotated[Literal["sim", "cluster"], Scope.REAL] = Field(
        "sim",
        description='"sim" simulates all workers in one process; "cluster" runs each worker in a '
        "process of its own",
    )
    numerics: Literal["real", "none"] = Field(
        "real",
        description='"real" trains the model; "none" only simulates the time and the traffic',
    )
    batched: bool = Field(
        False,
        description="compute the steps of several simulated workers in one pass: many times "
        "faster for many small models; the results differ by rounding",
    )
    track: Annotated[tuple[TrackerName, ...], Scope.PROGRAMS | Scope.REAL] = Field(
        (),
        description="experiment trackers that receive the measurements; if one fails, the run "
        "continues without it",
        examples=[["tensorboard"]],
    )
    play: Annotated[bool, Scope.REAL] = Field(
        False,
        description="between real processes, emulate network.bandwidth, network.latency and "
        "timing.step_time; false: run as fast as the machines and links allow",
    )
    checkpoint_every: Annotated[Interval | None, Scope.PROGRAMS | Scope.REAL] = Field(
        None,
        description="rounds between checkpoints; 0: only when a run is stopped; if unset, a "
        "simulation saves then and at its end; for real processes see cluster.checkpoint_every",
        examples=[10],
    )
    threads: Annotated[int | None, Scope.REAL] = Field(
        None,
        ge=1,
        le=1024,
        description="CPU threads of PyTorch in each process; if unset: 1 for each worker of "
        "`gossamer launch`, else PyTorch's default",
    )
    tape: Annotated[bool, Scope.REAL] = Field(
        True,
        description="real processes record the order of events, so that `gossamer replay` can "
        "repeat the run",
    )

    @property
    def checkpoint_rounds(self) -> int | None:
        """Return `checkpoint_every` if it is a number of rounds, which a simulation needs."""
        return self.checkpoint_every if isinstance(self.checkpoint_every, int) else None


def parse_method(values: object) -> Method:
    """Return the `Method` of a `[method]` table; a preset supplies defaults."""
    if isinstance(values, Method):
        return values
    table = _table(values, "method")
    name = table.pop("name", None)
    if name is None:
        raise ConfigError(f"method.name is missing; allowed: {', '.join([*METHODS, *PRESETS])}")
    with _named("method.name"):
        kind, preset = find_method(str(name))
    return _section(kind, {**without_replaced_outer(preset, table), **table}, "method")


def parse_task(values: object) -> TaskSettings:
    """Return the task settings of a recipe's `[task]` table; the kind is chosen by its `name`."""
    if isinstance(values, TaskSettings):
        return values
    table = _table(values, "task")
    name = table.pop("name", "text")
    with _named("task.name"):
        kind = find_task(str(name))
    own = {"name": kind.__name__} if kind.model_fields["name"].is_required() else {}
    return _section(kind, own | table, "task")


@contextlib.contextmanager
def _named(given: str) -> Iterator[None]:
    """Begin the messages of errors in the block with `given`."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{given}: {error}") from error.__cause__


class Recipe(Settings):
    """A whole run."""

    seed: Annotated[int, Scope.PROGRAMS] = Field(
        0, ge=0, lt=2**63, description="seed of all random numbers"
    )
    task: Annotated[SerializeAsAny[TaskSettings], BeforeValidator(parse_task)] = Field(
        default_factory=TextSettings, description="the model and its data"
    )
    train: Training = Field(
        default_factory=Training, description="number of workers, and how each one trains"
    )
    method: Annotated[SerializeAsAny[Method], BeforeValidator(parse_method)] = Field(
        description="the training method: what the workers exchange, and when"
    )
    network: Network = Field(default_factory=Network, description="the links between the workers")
    timing: Timing = Field(
        default_factory=Timing, description="the simulated time of inner steps and transfers"
    )
    faults: Faults = Field(default_factory=Faults, description="simulated failures")
    measure: Measure = Field(default_factory=Measure, description="evaluations during the run")
    cluster: ClusterSettings = Field(
        default_factory=ClusterSettings, description="settings of runs between real processes"
    )
    run: RunSettings = Field(
        default_factory=RunSettings, description="simulated or real, checkpoints, threads"
    )


_SECTIONS: dict[str, type[Settings]] = {
    "train": Training,
    "network": Network,
    "timing": Timing,
    "faults": Faults,
    "measure": Measure,
    "cluster": ClusterSettings,
    "run": RunSettings,
}


def load_recipe(path: Path, overrides: Sequence[str] = ()) -> Recipe:
    """Read a TOML recipe, with `key.key=value` overrides applied to it.

    Args:
        path: the path of a TOML file, or the name of a shipped recipe (see `find_recipe`).

    Relative data paths are looked for in the recipe's folder, then in the working directory.
    Raises `ConfigError` for a missing file, bad TOML, an unknown key or a wrong value.
    """
    path = find_recipe(path)
    tables = read_toml(path)
    text = read_text(path) if path.is_file() else ""  # a pipe cannot be read twice
    tables = _for_chosen_method(_with_one_name(open_run(text, tables)), overrides)
    return build_recipe(_changed(tables, overrides), base=path.parent)


def shipped_recipes() -> dict[str, Path]:
    """Return the files of the recipes that are part of the package, by name."""
    folder = Path(str(resources.files("gossamer"))) / "data"
    return {path.stem: path for path in sorted(folder.glob("*.toml"), key=lambda p: p.stem)}


def find_recipe(path: Path) -> Path:
    """Return the file that `path` names: itself, with `.toml` added, or a shipped recipe.

    `digits`, `digits.toml` and `recipes/digits.toml` name the shipped `digits`, unless there are
    such files. Returns `path` where nothing is found.
    """
    for file in (path, Path(f"{path}.toml")):
        if file.is_file():
            return file
    if path.parent not in (Path(), Path("recipes")):
        return path
    return shipped_recipes().get(path.name.removesuffix(".toml"), path)


def read_toml(path: Path) -> dict[str, Any]:
    """Return a TOML file as a dict. Raises `ConfigError` with the file and the faulty line."""
    try:
        text = read_text(path)
    except FileNotFoundError:
        raise ConfigError(f"no recipe {str(path)!r}; {_recipes_near(path)}") from None
    except IsADirectoryError:
        inside = path / "config.toml"
        example = f", such as {str(inside)!r}" if inside.is_file() else ""
        raise ConfigError(f"{str(path)!r} is a folder; give a TOML file{example}") from None
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read {str(path)!r}: {error}") from None
    try:
        return parse_toml(text)
    except tomllib.TOMLDecodeError as error:
        position = re.search(r"at line (\d+)", str(error))
        lines = text.split("\n")
        line = ""
        if position:
            faulty = lines[int(position[1]) - 1]
            line = f": {shortened(faulty)!r}"
        raise ConfigError(f"{str(path)!r} is not valid TOML: {error}{line}") from None
    except ValueError as error:
        raise ConfigError(f"cannot read {str(path)!r}: {error}") from None


def build_recipe(values: Mapping[str, Any], *, base: Path) -> Recipe:
    """Return a recipe from nested tables. Raises `ConfigError` naming the dotted key at fault."""
    values = {name: _with_located_classes(table, base) for name, table in values.items()}
    if "network" in values:
        values["network"] = read_network(values["network"], base)
    values = _with_one_name(values)
    _refuse_unknown_keys(values)
    if "method" not in values:
        raise ConfigError(
            'the recipe has no [method]; add one, such as [method] with name = "recommended" '
            f"(allowed: {', '.join([*METHODS, *PRESETS])})"
        )
    with units_needed():
        sections: dict[str, Any] = {
            name: _section(kind, _table(values[name], name), name)
            for name, kind in _SECTIONS.items()
            if name in values
        }
    train = sections.get("train") or Training()
    task = locate_task(parse_task(values.get("task", {})), train, base)
    sections["task"] = task
    # The default rate is for new weights, and would wipe out what a model has learnt.
    has_rate = "learning_rate" in train.model_fields_set or train.optimizer == "sgd"
    if task.tuning_rate is not None and not has_rate:
        sections["train"] = train.model_copy(update={"learning_rate": task.tuning_rate})
    try:
        sections["method"] = parse_method(values["method"])
    except ConfigError:
        if isinstance(task, ProgramSettings):  # its method may be the program's own, too
            task.build(Training())
        raise
    if "cluster" in sections:
        sections["cluster"] = sections["cluster"].located(base)
    if "seed" in values:
        sections["seed"] = values["seed"]
    return _within_limits(Recipe(**sections))


def _with_one_name(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return tables with `cluster.checkpoint_every` under its other name, in [run]."""
    match tables.get("cluster"), tables.get("run", {}):
        case {"checkpoint_every": every, **cluster}, {**run}:
            given = {} if every is None else {"checkpoint_every": every}
            return {**tables, "cluster": cluster, "run": run | given}
    return dict(tables)


def _within_limits(recipe: Recipe) -> Recipe:
    """Return the recipe. Raises `ConfigError` for more processes than a coordinator takes."""
    recipe.train.check_data_weights(recipe.cluster.max_workers)
    if recipe.run.world == "cluster":
        workers = recipe.train.workers
        syncers = recipe.method.num_syncers
        check_limit(workers, CLUSTER_WORKERS_MAX, "train.workers: workers as real processes")
        check_limit(syncers, SYNCERS_MAX, "method.syncers: syncers as real processes")
    return recipe


def read_network(given: object, base: Path) -> Any:
    """Return a [network] table, which may stand in a file of its own: `network = "links.toml"`.

    Raises `ConfigError` where there is no such file, or no such table in it.
    """
    if not isinstance(given, str):
        return given
    path = find_file(given, base)
    if path is None or not path.is_file():
        raise ConfigError(
            f"network: no file {given!r}; give a [network] table, or a TOML file with one, such as "
            f"`gossamer probe` writes"
        )
    table = read_toml(path).get("network")
    if not isinstance(table, dict):
        raise ConfigError(f"network: {str(path)!r} has no table [network]")
    return table


def _with_located_classes(table: Any, base: Path) -> Any:
    """Return a section whose classes of the user's own have the absolute paths of their files."""
    if not isinstance(table, Mapping):
        return table
    named = {key: table[key] for key in ("name", "optimizer") if isinstance(table.get(key), str)}
    return {**table, **{key: located(value, base) for key, value in named.items()}}


def recipe_tables(recipe: Recipe) -> dict[str, Any]:
    """Return a recipe as nested tables that `build_recipe` reads back to an equal one."""
    tables: dict[str, Any] = {
        "seed": recipe.seed,
        "task": recipe.task.model_dump(exclude_none=True),
    }
    own = reference_to(type(recipe.task))
    if own is not None:
        tables["task"]["name"] = own
    train = training_of(recipe.method, recipe.train)
    tables["train"] = train.model_dump(exclude_none=True)
    method = recipe.method.model_dump(exclude_none=True)
    name = reference_to(type(recipe.method)) or recipe.method.name
    tables["method"] = {"name": name, **method}
    for name in ("network", "timing", "faults", "measure", "cluster", "run"):
        tables[name] = getattr(recipe, name).model_dump(exclude_none=True, context=WITH_UNITS)
    return tables


def dump_recipe(recipe: Recipe) -> str:
    """Return TOML with every setting, defaults included, which loads as an equal recipe."""
    return f"{RECIPE_HEADING}\n\n" + tomli_w.dumps(recipe_tables(recipe))


# FILE.py:Class or package.module:Class, perhaps with settings after another colon.
_OWN_CLASS = re.compile(r"([^:=]+:\w+)(?::(.*))?$")


def split_method(text: str) -> tuple[str, dict[str, Any]]:
    """Return the name and the settings in NAME:key=value,key=value. Raises `ConfigError`."""
    name, _, written = text.partition(":")
    if "," in name:
        raise ConfigError(f"--method {text!r}: one method each; repeat --method for the others")
    is_built_in = name in METHODS or name in PRESETS
    own = None if is_built_in else _OWN_CLASS.match(text)
    if own:
        name, written = own.groups(default="")
    given: dict[str, Any] = {}
    for pair in filter(None, split_outside_brackets(written)):
        key, equals, literal = pair.partition("=")
        if not equals or not key.strip():
            raise ConfigError(f"--method {text!r}: NAME:key=value,key=value expected; got {pair!r}")
        given[key.strip()] = parse_value(literal)
    return name, given


def variant(recipe: Recipe, text: str, *, base: Path | None = None) -> Recipe:
    """Return `recipe` with another method, written NAME or NAME:key=value,key=value.

    The hyperparameters that methods share (inner steps, codec, outer rate and momentum) come
    from the recipe where it has other values than its method's defaults, then a preset's own
    settings, then those written. Lists are joined by "+": mix2_subset=embedding+head.

    Args:
        base: the folder in which FILE.py of FILE.py:Class is looked for first; default: the cwd.
    """
    name, given = split_method(text)
    if ":" in name:
        name = located(name, base or Path.cwd())
    with _named(f"--method {text!r}"):
        kind, preset = find_method(name)
    shared = _shared_settings(type(recipe.method), kind, dict(recipe.method))
    _refuse_unknown_method_keys(name, kind, given)
    preset = without_replaced_outer(preset, given)
    shared = without_replaced_outer(shared, preset | given)
    takes_no_codec = kind.sends in (None, Method.sends)
    codec = shared.pop("codec", None) if takes_no_codec else None
    if codec:
        shared.pop("error_feedback", None)
        note = f"{kind.name} takes no codec, and runs without the recipe's {codec}"
        notify_once("setting_unused", note, severity="info")
    method = parse_method({"name": name, **shared, **preset, **given})
    train = recipe.train
    if recipe.run.numerics == "none" and method.makes_own_steps:
        train = with_own_steps(train)  # nothing is trained, so no setting of the recipe is ignored
    return _within_limits(recipe.model_copy(update={"method": method, "train": train}))


def with_changes(recipe: Recipe, changes: Sequence[str], *, base: Path | None = None) -> Recipe:
    """Return `recipe` with `key.key=value` overrides applied to it.

    Args:
        base: the folder in which relative data paths are looked for first; default: the cwd.
    """
    tables = recipe_tables(recipe)
    fields = Training.model_fields  # some defaults depend on other settings, as Muon's momentum
    tables["train"] = {k: v for k, v in tables["train"].items() if v != fields[k].default}
    tables = _for_chosen_method(tables, changes)
    return build_recipe(_changed(tables, changes), base=base or Path.cwd())


def _changed(tables: dict[str, Any], changes: Sequence[str]) -> dict[str, Any]:
    """Return a recipe's tables with `key.key=value` overrides applied to them."""
    method = tables.get("method")
    given = apply_overrides({}, changes).get("method")
    if isinstance(method, dict) and isinstance(given, dict):
        tables = {**tables, "method": without_replaced_outer(method, given)}
    return apply_overrides(tables, changes)


def with_outer_values(recipe: Recipe, stored: Mapping[str, Any] | None = None) -> Recipe:
    """Return `recipe` with values in place of `outer = "auto"`.

    Args:
        stored: the method's settings in the run that is continued, whose values are kept.
    """
    kept = outer_values_in(stored or {})
    train = recipe.train
    most = recipe.cluster.max_workers
    method = resolve_outer(recipe.method, train.workers, train.rounds, kept, most=most)
    is_kept = kept and method is not recipe.method
    if is_kept and not method.merges_often(train.workers):
        notify_once(
            "setting_kept",
            f'outer = "auto" keeps the values that the run began with: {kept}',
            severity="info",
        )
    return recipe.model_copy(update={"method": method})


def with_one_worker(recipe: Recipe) -> Recipe:
    """Return the baseline of a recipe: its fastest worker alone, without links or faults."""
    train = recipe.train
    timing = recipe.timing
    if train.data_weights is not None:
        raise ConfigError(
            "train.data_weights: one worker alone lacks the others' data, so it is no baseline; "
            "for the first site's data alone compare with weights such as [1, 0]"
        )
    step_time = timing.step_time / max(timing.speeds or (1.0,))
    alone = {
        "train": train.model_copy(
            update={"workers": 1, "batch_sizes": None, "global_batch": None, "tokens": None}
        ),
        "timing": timing.model_copy(update={"speeds": None, "step_time": step_time}),
        "method": parse_method({"name": "local_sgd", "inner_steps": recipe.method.inner_steps}),
        "network": Network(),
        "faults": Faults(),
    }
    return recipe.model_copy(update=alone)


def first_difference(old: Recipe, new: Recipe, *, ignore: Sequence[str] = ()) -> str | None:
    """Describe the first dotted key in which two recipes differ; None if they are equal.

    Keys that match one of the globs in `ignore` may differ.
    """
    before = dict(flat(recipe_tables(old)))
    after = dict(flat(recipe_tables(new)))
    for key in dict.fromkeys([*before, *after]):
        ignored = any(fnmatch.fnmatchcase(key, pattern) for pattern in ignore)
        if not ignored and before.get(key) != after.get(key):
            return f"{key} was {before.get(key)!r}, now {after.get(key)!r}"
    return None


def flat(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the values of nested tables with their dotted keys."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from flat(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _section[S: Settings](kind: type[S], values: dict[str, Any], name: str) -> S:
    """Return `kind(**values)`, with dotted keys in errors. A list may be written a+b."""
    for key, value in values.items():
        if isinstance(value, str) and key in kind.model_fields and _holds_list(kind, key):
            values = {**values, key: value.split("+")}
    instance = kind.__new__(kind)
    try:
        BaseModel.__init__(instance, **values)
    except ValidationError as error:
        raise ConfigError(explain(error, kind, prefix=name)) from None
    return instance


def _table(values: object, name: str) -> dict[str, Any]:
    if not isinstance(values, Mapping):
        raise ConfigError(f"{name}: a table expected, [{name}]; got {values!r}")
    return dict(values)


def _refuse_unknown_keys(values: Mapping[str, Any]) -> None:
    """Refuse unknown keys at the top level and in sections; pydantic finds deeper ones."""
    known: dict[str, list[str]] = {"seed": []}
    known |= {name: list(kind.model_fields) for name, kind in _SECTIONS.items()}
    with contextlib.suppress(ConfigError):
        known["task"] = list(find_task(_name_in(values, "task")).model_fields)
    with contextlib.suppress(ConfigError):
        known["method"] = ["name", *find_method(_name_in(values, "method"))[0].model_fields]
    for name, section in values.items():
        if name not in known and name not in ("method", "task"):
            raise ConfigError(_unknown(name, [*known, "method", "task"], known))
        if not isinstance(section, Mapping) or name not in known:
            continue  # refused later: no table, or an unknown method or task
        for key in section:
            if key not in known[name]:
                raise ConfigError(_unknown(f"{name}.{key}", known[name], known))


def _refuse_unknown_method_keys(name: str, kind: type[Method], given: Mapping[str, Any]) -> None:
    for key in given:
        if key not in kind.model_fields:
            hint = nearest(key, kind.model_fields)
            raise ConfigError(f"--method {name}: unknown setting {key!r}; {hint}")


def _name_in(values: Mapping[str, Any], section: str) -> str:
    table = values.get(section)
    if not isinstance(table, Mapping):
        return "text"
    return str(table.get("name", "text"))


def _unknown(key: str, siblings: Iterable[str], known: Mapping[str, Sequence[str]]) -> str:
    """Return the error for an unknown key, with its namesake or nearest sibling as a hint."""
    section, dot, last = key.rpartition(".")
    homes = [name for name, keys in known.items() if last in keys]
    if homes:
        return f"{key}: unknown setting; did you mean '{homes[0]}.{last}'?"
    hint = nearest(last, siblings).replace("did you mean '", f"did you mean '{section}{dot}")
    return f"{key}: unknown setting; {hint}"


def _for_chosen_method(tables: dict[str, Any], changes: Sequence[str]) -> dict[str, Any]:
    """Return a recipe's tables without what only its own method has, if `changes` name another."""
    named = [
        value
        for key, _, value in (text.partition("=") for text in changes)
        if key.strip() == "method.name"
    ]
    given = tables.get("method")
    if not named or not isinstance(given, dict):
        return tables
    wanted = parse_value(named[-1])
    if wanted == given.get("name"):
        return tables
    try:
        former, kind = (find_method(str(name))[0] for name in (given["name"], wanted))
    except ConfigError, KeyError:  # the recipe is refused for it
        return tables
    return {**tables, "method": _shared_settings(former, kind, given)}


def _shared_settings(
    former: type[Method], kind: type[Method], values: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the settings of a method that also suit another; its defaults do not."""
    if values.get("codec") == "auto" and kind is not former:
        values = {**values, "codec": "int8"}  # which is safe with any method
    return {
        key: value
        for key, value in values.items()
        if _is_shared(former, key) and _is_shared(kind, key)
        if value != former.model_fields[key].default
    }


def _is_shared(kind: type[Method], key: str) -> bool:
    field = kind.model_fields.get(key)
    extra = field.json_schema_extra if field is not None else None
    return isinstance(extra, dict) and extra.get("shared") is True


def _holds_list(kind: type[Settings], key: str) -> bool:
    """Return whether a setting is a list or tuple, or may be one."""
    if (kind, key) == (Training, "data_weights"):  # whose words are no lists of one word
        return False
    annotation = kind.model_fields[key].annotation
    options = [annotation, *get_args(annotation)]
    return any(get_origin(option) in (list, tuple, Sequence) for option in options)


def _recipes_near(path: Path) -> str:
    found = []
    if path.parent.is_dir():
        found = [file.name for file in path.parent.glob("*.toml")]
    if path.parent == Path():
        found += shipped_recipes()
    hint = nearest(path.name, found) if found else "give the path of a TOML file"
    return f"{hint} (shipped recipes: {', '.join(shipped_recipes())})"
