"""`gossamer train`: simulate one recipe, or resume its run."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.ending import print_verdict
from gossamer.cli.options import (
    JsonOption,
    OptionalRecipeArgument,
    OutOption,
    SetOption,
    print_files,
    print_json,
)
from gossamer.core.files.run_files import round_of
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError
from gossamer.notices import notify

if TYPE_CHECKING:
    from gossamer.recipe.loading import Recipe
    from gossamer.recipe.validation import Prepared
    from gossamer.report.run_folder import RunFolder

# What may change when a run is continued: nothing that its results depend on, but for rounding.
RESUMABLE_CHANGES = (
    "run.checkpoint_every",
    "run.threads",
    "run.track",
    "measure.*",
    "train.device",
    "train.compile",
    "train.rounds",  # see `with_other_end`
)

ResumeOption = Annotated[
    Path | None,
    typer.Option(
        "--resume",
        metavar="DIR",
        help="Continue the run in this folder. --set train.rounds=N changes where it ends.",
    ),
]


def train(
    recipe: OptionalRecipeArgument = None,
    *,
    changes: SetOption = None,
    out: OutOption = None,
    resume: ResumeOption = None,
    json: JsonOption = False,
) -> None:
    """Train with one recipe, in the simulator.

    The settings, measurements and results are written to a run folder. A stopped or finished run
    can be continued, optionally with a different number of rounds.

    Examples:

        gossamer train shakespeare

        gossamer train digits --set train.workers=4 --set method.inner_steps=50 --out runs/small

        gossamer train --resume runs/small    # after Ctrl-C

        gossamer train --resume runs/small --set train.rounds=40
    """
    from gossamer.lab.experiments.single import check_room, check_simulated
    from gossamer.recipe.loading import load_recipe
    from gossamer.recipe.validation import prepare
    from gossamer.report.run_folder import RunFolder

    checkpoint = None
    if resume is not None:
        if out is not None:
            raise ConfigError("--resume continues the run in its own folder; leave out --out")
        folder = RunFolder(resume)
        check_simulated(folder.recipe(), gossamer_command("launch", "--resume", resume))
        asked = resumed_recipe(folder, recipe, changes or [])
        if (newest := folder.latest_checkpoint()) is not None:
            check_end(asked, round_of(newest))
        if folder.has_other_code(asked):
            notify(
                "code_changed",
                "your own code has changed since the run began; it continues with the new code",
            )
        prepared = prepare(asked)
        if asked.run.numerics == "real":  # refused while the folder is still as it was
            check_room(asked, prepared.layout)
        checkpoint = folder.reopen(prepared.recipe)
    elif recipe is not None:
        loaded = load_recipe(recipe, changes or [])
        check_simulated(loaded, gossamer_command("launch", recipe))
        prepared = prepare(loaded)
        folder = RunFolder.create(out, prepared.recipe)
    else:
        raise ConfigError(
            f"give a RECIPE to train ({gossamer_command('recipes')} lists the shipped ones), or "
            f"--resume DIR to continue a stopped run"
        )
    train_and_report(prepared, folder, checkpoint, json=json)


def train_and_report(
    prepared: Prepared, folder: RunFolder, checkpoint: Path | None = None, *, json: bool
) -> None:
    """Simulate a run in its folder, from a checkpoint where one is given, and print its results."""
    from gossamer.lab.experiments.single import run_simulation, stopping_on_signals
    from gossamer.report.outcomes import check_learned, row_of
    from gossamer.report.progress import Display
    from gossamer.report.tables import comparison_table, stdout_console

    with Display(1) as display, stopping_on_signals() as stop:
        summary = run_simulation(
            prepared,
            folder,
            label=prepared.recipe.method.name,
            display=display,
            stop=stop,
            resume=checkpoint,
        )
    row = row_of(folder)
    if json:
        print_json(summary)
    else:
        stdout_console().print(comparison_table([row]))
        print_verdict(summary)
    print_files(folder.path)
    check_learned(row)


def resumed_recipe(folder: RunFolder, recipe: Path | None, changes: list[str]) -> Recipe:
    """Return the recipe of a resumed simulation; see `changed_recipe` and `with_other_end`."""
    asked = changed_recipe(folder, recipe, changes, may_change=RESUMABLE_CHANGES)
    return with_other_end(folder.recipe(), asked)


def changed_recipe(
    folder: RunFolder, recipe: Path | None, changes: list[str], *, may_change: Sequence[str]
) -> Recipe:
    """Return a folder's recipe with changes. Raises `ConfigError` if it would be another run."""
    from gossamer.recipe.loading import (
        first_difference,
        load_recipe,
        with_changes,
        with_outer_values,
    )

    kept = folder.recipe()
    if recipe is not None:
        asked = load_recipe(recipe, changes)
        if asked.train.schedule_steps is None and kept.train.schedule_steps is not None:
            # A run with another end has its first schedule; see `with_other_end`.
            schedule = {"schedule_steps": kept.train.schedule_steps}
            asked = asked.model_copy(update={"train": asked.train.model_copy(update=schedule)})
    else:
        asked = with_changes(kept, changes, base=folder.path)
    asked = with_outer_values(asked, kept.method.identity())
    if folder.is_finished and asked.train.rounds <= kept.train.rounds:
        raise ConfigError(
            f"the run in {str(folder.path)!r} has finished; nothing is left to do (for more rounds "
            f"add --set train.rounds=N)"
        )
    difference = first_difference(kept, asked, ignore=may_change)
    if difference is not None:
        *most, last = may_change
        allowed = f"{', '.join(most)} and {last}" if most else last
        raise ConfigError(
            f"cannot resume {str(folder.path)!r} with another configuration: {difference}; only "
            f"{allowed} may change"
        )
    folder.check_data(asked)
    return asked


def with_other_end(kept: Recipe, asked: Recipe, step_offset: int = 0) -> Recipe:
    """Return the recipe of a run that is resumed with another number of rounds.

    The learning rate keeps its schedule: another one would not match the rounds that are
    done. Raises `ConfigError` where the number of rounds decides more than the end.
    """
    train = asked.train
    if train.rounds == kept.train.rounds:
        return asked
    if train.tokens is not None:
        raise ConfigError(
            f"train.rounds was {kept.train.rounds}, now {train.rounds}, and train.tokens ends this "
            f"run; start a new one"
        )
    if train.schedule == "cosine" and train.schedule_steps is None:
        steps = kept.train.rounds * asked.method.inner_steps + step_offset
        train = train.model_copy(update={"schedule_steps": steps})
    return asked.model_copy(update={"train": train})


def check_end(recipe: Recipe, num_done: int) -> None:
    """Raise `ConfigError` where a run is to end before the checkpoint that it resumes from."""
    if recipe.train.rounds < num_done:
        raise ConfigError(
            f"train.rounds = {recipe.train.rounds}, and {num_done} rounds are done; "
            f"--set train.rounds={num_done} ends the run as it is"
        )
