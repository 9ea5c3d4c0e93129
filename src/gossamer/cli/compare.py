"""`gossamer compare`, `gossamer plan time` and `gossamer demo`: one recipe, several methods."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from gossamer.cli.options import (
    JsonOption,
    MethodOption,
    OptionalRecipeArgument,
    OutOption,
    RecipeArgument,
    SetOption,
    print_files,
    print_json,
    print_picture,
)
from gossamer.cli.report import write_page
from gossamer.core.checks import JOBS_MAX, RUNS_MAX, check_limit, prefixed, shortened
from gossamer.core.process.cgroups import usable_cores
from gossamer.core.shell import gossamer_command, print_note
from gossamer.errors import ConfigError, RunFailed
from gossamer.notices import notify

if TYPE_CHECKING:
    from rich.console import Console

    from gossamer.recipe.loading import Recipe
    from gossamer.report.comparison import ComparedRun, Comparison, Tuning

# There is nothing to save; and a plan is a simulation, whatever runtime the recipe is for.
UNTRAINED = ('run.numerics="none"', "run.batched=false", "run.checkpoint_every=0", "run.world=sim")

_RANGE = re.compile(r"(?=[^,/]*$)[\d.].*\.\.[\d.].*")  # 1e-3..1e-1, and no path

ResumeOption = Annotated[
    Path | None,
    typer.Option("--resume", metavar="DIR", help="Continue the stopped comparison in this folder."),
]
SeedsOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=1,
        help="Repeat each run N times: with the recipe's seed, and with the seeds that follow it.",
    ),
]
SweepOption = Annotated[
    list[str] | None,
    typer.Option(
        "--sweep",
        metavar="KEY=A,B,...",
        help="Repeat each run with each of these values. With several --sweep: with every "
        "combination. A method that lacks the setting runs once.",
    ),
]
TuneOption = Annotated[
    list[str] | None,
    typer.Option(
        "--tune",
        metavar="KEY=LOW..HIGH",
        help="First search for the value with the lowest evaluation loss, for each method "
        "separately. Repeatable.",
    ),
]
TriesOption = Annotated[
    int,
    typer.Option(metavar="N", min=1, help="Number of trials of --tune for each method."),
]
AloneOption = Annotated[
    bool,
    typer.Option(
        "--alone",
        help="Add a single-worker baseline, and show each method's time to reach its final loss.",
    ),
]
AloneRoundsOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=1,
        help="Like --alone, but the baseline trains for N rounds; more rounds make its loss harder "
        "to reach.",
    ),
]
JobsOption = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=1,
        max=JOBS_MAX,
        help="Number of parallel runs. With more than one, each uses one CPU "
        "thread unless run.threads is set.",
    ),
]
OnOption = Annotated[
    Literal["local", "ray"],
    typer.Option(help="Where to run: on this machine, or on the nodes of a Ray cluster."),
]


def compare(
    recipe: OptionalRecipeArgument = None,
    *,
    methods: MethodOption = None,
    changes: SetOption = None,
    sweeps: SweepOption = None,
    seeds: SeedsOption = None,
    ranges: TuneOption = None,
    tries: TriesOption = 8,
    alone: AloneOption = False,
    alone_rounds: AloneRoundsOption = None,
    jobs: JobsOption = 1,
    on: OnOption = "local",
    out: OutOption = None,
    resume: ResumeOption = None,
    json: JsonOption = False,
) -> None:
    """Run one recipe with several methods, settings or seeds, and compare the results.

    If the recipe changes the inner steps, the codec, or the outer learning rate or momentum, that
    applies to all methods. Other settings of its method do not. Without --method only the recipe's
    own method runs. If a run fails, the others continue. If a run's inner steps differ from the
    recipe's, its rounds are adjusted to keep the total number of steps.

    Examples:

        gossamer compare digits --method diloco --method local_mixvr-stable --seeds 5

        gossamer compare digits --alone --set measure.every=1

        gossamer compare digits --sweep method.inner_steps=20,50,100 --jobs 4

        gossamer compare digits --tune train.learning_rate=1e-3..1e-1 --seeds 5

        gossamer compare demo-short --method factored_gossip:mix2=pair,mix2_subset=embedding+head

        gossamer compare --resume runs/compare-1
    """
    from gossamer.report.comparison import ALONE, Comparison, Tuning, entries_of, key_of

    alone = alone or alone_rounds is not None
    if resume is not None:
        if any((recipe, methods, changes, sweeps, seeds, ranges, alone, out)):
            raise ConfigError(
                "--resume takes all runs from its folder; give only --jobs, --on and --json with it"
            )
        run_comparison(_reopened(resume), jobs=jobs, on=on, json=json)
        return
    if recipe is None or not any((methods, sweeps, seeds, ranges, alone)):
        raise ConfigError(
            "give a RECIPE and --method, --alone, --sweep, --seeds or --tune; or --resume DIR"
        )
    written = [*([ALONE] if alone else []), *(methods or [""])]
    keys = [key_of(text) for text in (*(sweeps or []), *(ranges or []))]
    _check_keys(keys)
    if alone_rounds is not None and "train.rounds" in map(key_of, ranges or []):
        raise ConfigError("--alone-rounds and --tune both set train.rounds; give one of them")
    per_run = _refused_by_own_method(recipe, changes or []) if methods else []
    changes = [change for change in changes or [] if change not in per_run]
    keys += map(key_of, per_run)
    axes = [*([change] for change in per_run), *_axes_of(sweeps or [])]
    num_labels = len(written) * math.prod(map(len, axes))
    check_limit(
        num_labels * ((seeds or 1) + (tries if ranges else 0)),
        RUNS_MAX,
        "compare: runs",
        "give fewer --method, values of --sweep, --seeds or --tries, as they multiply",
    )
    base = _common_recipe(recipe, changes, in_processes=jobs > 1 or on == "ray")
    lacking = _lacking(base, written, keys, has_alone_rounds=alone_rounds is not None)
    entries = entries_of(
        written,
        own=base.method.name,
        points=list(itertools.product(*axes)),
        seeds=[None] if seeds is None else range(base.seed, base.seed + seeds),
        lacking=lacking,
        alone_rounds=alone_rounds,
    )
    tuning = Tuning(tuple(ranges), tries, base.seed + (seeds or 1)) if ranges else None
    check_all(base, entries, tuning)
    _tell_of_baselines(lacking)
    if alone:
        _tell_of_measurements(base)
    comparison = Comparison.create(out, base, entries, tuning=tuning)
    run_comparison(comparison, jobs=jobs, on=on, json=json)


def _refused_by_own_method(path: Path, changes: Sequence[str]) -> list[str]:
    """Return the changes that the recipe's own method refuses; the compared methods judge those."""
    from gossamer.methods.base import training_of
    from gossamer.recipe.loading import load_recipe

    def fits(some: Sequence[str]) -> bool:
        try:
            recipe = load_recipe(path, some)
            training_of(recipe.method, recipe.train)
        except ConfigError:
            return False
        return True

    if not changes or path.is_fifo() or fits(changes):  # a pipe can be read only once
        return []
    load_recipe(path, [c for c in changes if not re.match(r"\s*method\.(?!name\b)", c)])  # or raise
    common: list[str] = []
    for change in changes:
        if fits([*common, change]):
            common.append(change)
    return [change for change in changes if change not in common]


def _common_recipe(path: Path, changes: Sequence[str], *, in_processes: bool) -> Recipe:
    from gossamer.recipe.loading import load_recipe

    base = load_recipe(path, changes)
    if in_processes and base.run.threads is None:  # the same bits wherever they run
        return base.model_copy(update={"run": base.run.model_copy(update={"threads": 1})})
    return base


def _lacking(
    base: Recipe, written: Sequence[str], keys: Sequence[str], *, has_alone_rounds: bool
) -> dict[str, list[str]]:
    """Return for each written method the varied keys that do not apply to it."""
    from gossamer.report.comparison import ALONE, lacking_keys

    lacking = lacking_keys(base, written, keys)
    if has_alone_rounds and "train.rounds" in keys:
        lacking[ALONE].append("train.rounds")
    return lacking


def _reopened(path: Path) -> Comparison:
    """Return the comparison in a folder, and say which of its runs will not be repeated."""
    from gossamer.report.comparison import Comparison

    comparison = Comparison.reopen(path)
    if older := comparison.runs_of_older_code():
        notify(
            "code_changed",
            f"your own code has changed since these runs began: {', '.join(map(str, older))}; "
            f"to run them again with the new code, remove their folders first",
        )
    if failed := [run.path for run in comparison.runs() if run.has_failed]:
        notify(
            "runs_not_repeated",
            f"not run again, as they would fail again: {', '.join(map(str, failed))}; if you "
            f"have fixed the cause, remove their folders first",
        )
    return comparison


def _tell_of_measurements(base: Recipe) -> None:
    every, rounds = base.measure.every, base.train.rounds
    if every != 1 and rounds < 10 * (every or rounds):
        notify(
            "few_evaluations",
            f"measure.every = {every} gives few evaluations in {rounds} rounds, so the time to the "
            f"loss of one worker alone is rough; add --set measure.every=1",
            severity="info",
        )


def _tell_of_baselines(lacking: Mapping[str, Sequence[str]]) -> None:
    for text, keys in lacking.items():
        if keys:
            print_note(f"{text} has no setting {' or '.join(keys)}, and runs as a baseline")


def _check_keys(keys: Sequence[str]) -> None:
    """Raise `ConfigError` for a key that two of --sweep and --tune vary, or that has an option."""
    for key in keys:
        if option := {"seed": "--seeds N", "method.name": "--method NAME for each"}.get(key):
            raise ConfigError(f"--sweep and --tune do not vary {key}: give {option} instead")
        if keys.count(key) > 1:
            raise ConfigError(f"{key} is given twice; one --sweep or --tune can vary it")


def _axes_of(sweeps: Sequence[str]) -> list[list[str]]:
    """Return the values of each sweep, as KEY=VALUE.

    Raises `ConfigError` for one that is not KEY=A,B,...
    """
    from gossamer.recipe.overrides import split_outside_brackets

    axes = []
    for text in sweeps:
        key, _, values = text.partition("=")
        split = split_outside_brackets(values)
        if not key.strip() or not all(split):
            raise ConfigError(
                f"--sweep {text!r}: KEY=A,B,... expected, such as method.inner_steps=20,50,100"
            )
        if _RANGE.fullmatch(values):
            raise ConfigError(
                f"--sweep {text!r}: a list of values expected, such as {key.strip()}=20,50,100; "
                f"--tune searches a range"
            )
        axes.append([f"{key.strip()}={value.strip()}" for value in split])
    return axes


def plan_time(
    recipe: RecipeArgument,
    *,
    methods: MethodOption = None,
    changes: SetOption = None,
    out: OutOption = None,
    json: JsonOption = False,
) -> None:
    """Simulate the time, traffic and utilisation of a recipe, without training.

    Without --method the command plans all methods that fit the recipe. They run on tensors without
    values. If timing.parameters is set, these are the tensors of a model of that size. `gossamer
    plan` needs no recipe, and also computes cost and memory.

    Examples:

        gossamer plan time shakespeare

        gossamer plan time demo --set network.bandwidth=1Gbit/s --method diloco
    """
    from gossamer.recipe.loading import load_recipe
    from gossamer.report.comparison import Comparison, entries_of

    base = load_recipe(recipe, [*(changes or []), *UNTRAINED])
    entries = entries_of(methods or _suitable(base))
    check_all(base, entries)
    run_comparison(Comparison.create(out, base, entries, stem="plan", is_plan=True), json=json)


def _suitable(base: Recipe) -> list[str]:
    """Return all methods that can be planned with a recipe, and say why the others cannot.

    Raises `ConfigError` where there is none.
    """
    from gossamer.lab.plan.estimate import all_methods
    from gossamer.recipe.loading import variant
    from gossamer.recipe.validation import prepare

    found = []
    refused = dict[str, str]()
    for name in all_methods():
        try:
            prepare(variant(base, name))
            found.append(name)
        except ConfigError as error:
            refused[name] = str(error)
    if not found:  # the recipe is wrong, whatever the method
        raise ConfigError(next(iter(refused.values())))
    for name, why in refused.items():
        print_note(f"left out: {name} ({why})")
    return found


def demo(out: OutOption = None, changes: SetOption = None, json: JsonOption = False) -> None:
    """Compare four methods with one worker alone on the included text; takes about ten minutes.

    Eight simulated workers train a small model. The training is real. The time is computed as for a
    model of 1.5 billion parameters on links of 4 Gbit/s. The single worker takes three times as
    many steps, and the table shows each method's time to reach that worker's final loss. The demo
    ends with the page of `gossamer report`.

    Examples:

        gossamer demo

        gossamer demo --set network.bandwidth=1Gbit/s --out runs/slow-links
    """
    print_note("loading torch, then training one worker alone and four methods: about ten minutes")
    from gossamer.lab.experiments.demo import (
        demo_runs,  # and torch with it, which alone takes seconds
    )
    from gossamer.recipe.loading import load_recipe
    from gossamer.report.comparison import Comparison

    with resources.as_file(resources.files("gossamer") / "data" / "demo.toml") as path:
        base = load_recipe(path, changes or [])
    entries = demo_runs(base, changes or [])
    check_all(base, entries)
    comparison = Comparison.create(out, base, entries, stem="demo")
    run_comparison(comparison, jobs=usable_cores(), json=json)  # each takes one thread
    longer = gossamer_command("train", "shakespeare")
    print_note(f"a longer run, whose text reads like a play: {longer}")
    write_page(comparison.path)


def check_all(base: Recipe, entries: Sequence[ComparedRun], tuning: Tuning | None = None) -> None:
    """Raise `ConfigError` for what is wrong with any of the runs, before the first starts."""
    from gossamer.lab.experiments.single import check_simulated
    from gossamer.lab.experiments.tuning import import_optuna, ranges_by_method
    from gossamer.recipe.validation import prepare

    check_simulated(base, "`launch` for each method")
    ranges = {}
    if tuning is not None:
        import_optuna()
        ranges = ranges_by_method(base, entries, tuning)
    for entry in {entry.label: entry for entry in entries}.values():  # seeds are all alike
        own = ranges.get(entry.written, [])
        lows = tuple(f"{r.key}={r.low}" for r in own)
        highs = tuple(f"{r.key}={r.high}" for r in own)
        with prefixed(shortened(entry.label, 200)):
            for tuned in dict.fromkeys((lows, highs)):
                prepare(replace(entry, changes=(*entry.changes, *tuned)).recipe(base))


def run_comparison(
    comparison: Comparison,
    *,
    jobs: int = 1,
    on: Literal["local", "ray"] = "local",
    json: bool,
) -> None:
    """Run the entries that are left, write `comparison.json` and print it.

    Raises `RunFailed` where no run has learned anything.
    """
    from gossamer.core.files.checkpoint_folders import FolderLock
    from gossamer.lab.experiments.runner import Runner
    from gossamer.lab.experiments.single import stopping_on_signals
    from gossamer.lab.experiments.tuning import tune
    from gossamer.report.comparison import resume_command
    from gossamer.report.tables import comparison_table, stdout_console

    lock = FolderLock(comparison.path)  # a second --resume would begin the runs of this one anew
    try:
        with stopping_on_signals() as stop:
            runner = Runner(jobs, on, stop, resume_command(comparison.path))
            tune(comparison, runner)
            runner.run(comparison)
    except ConfigError:
        lock.release()  # its file would keep the folder
        comparison.discard()
        raise
    finally:
        lock.release()
    content = comparison.write()
    if json:
        print_json(content)
    else:
        console = stdout_console()
        console.print(comparison_table(content["over_seeds"]))
        _draw(comparison, console)
    print_files(comparison.path)
    if all(row["failure"] for row in content["rows"]):
        raise RunFailed(
            f"every run has failed, the first one with: {content['rows'][0]['failure']}"
        )


def _draw(comparison: Comparison, console: Console) -> None:
    """Draw loss against time below the table, if plotext is installed."""
    from gossamer.report.drawing.plots import OVER_TIME, loss_curves
    from gossamer.report.drawing.terminal_plot import terminal_plot
    from gossamer.report.reading.records import read_records

    curves = loss_curves(read_records([comparison.path]), "eval_loss", OVER_TIME)
    print_picture(partial(terminal_plot, curves), console)
