"""Options that several commands share, with one wording for each."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.core.files.atomic import to_json
from gossamer.core.shell import gossamer_command, print_note
from gossamer.errors import ConfigError

if TYPE_CHECKING:
    from rich.console import Console


def complete_from(names: Callable[[], Iterable[str]]) -> Callable[[str], list[str]]:
    """Return a shell completion that offers those `names` that begin with what was typed."""

    def complete(incomplete: str) -> list[str]:  # typer knows the parameter by this name
        return [name for name in names() if name.startswith(incomplete)]

    return complete


def shipped_names() -> list[str]:
    """Return the names of the shipped recipes, without loading torch."""
    return sorted(p.stem for p in (Path(__file__).parents[1] / "data").glob("*.toml"))


def method_names() -> list[str]:
    """Return the names of all methods and presets."""
    from gossamer.methods import METHODS, PRESETS

    return [*METHODS, *PRESETS]


def _recipes() -> list[str]:
    return [*shipped_names(), *(str(path) for path in sorted(Path().glob("*.toml")))]


_RECIPE = typer.Argument(
    metavar="RECIPE",
    help="A TOML file, or the name of an included recipe.",
    autocompletion=complete_from(_recipes),
)
RecipeArgument = Annotated[Path, _RECIPE]
OptionalRecipeArgument = Annotated[Path | None, _RECIPE]
SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="Change a setting, such as train.workers=4 or network.bandwidth=1Gbit/s. Repeatable.",
    ),
]
OutOption = Annotated[
    Path | None,
    typer.Option(
        "--out",
        metavar="DIR",
        help="New or empty folder for the results; default: the next free one in runs/.",
    ),
]
RunRoundsOption = Annotated[
    int | None,
    typer.Option(
        metavar="N", help="Number of rounds; default: the recipe's, or the program's length."
    ),
]
AttachOption = Annotated[
    bool,
    typer.Option("--attach", help="Join the Hugging Face Trainer of an unedited PROGRAM."),
]
VerboseOption = Annotated[
    bool,
    typer.Option("--verbose", help="Also show the routine lines that otherwise go to log files."),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")]
MethodOption = Annotated[
    list[str] | None,
    typer.Option(
        "--method",
        metavar="NAME[:KEY=VALUE,...]",
        help="A method or preset, with settings that differ from its defaults; join the "
        "items of a list by +. Repeatable.",
        autocompletion=complete_from(method_names),
    ),
]


def check_ending(option: str, file: Path | None, *endings: str) -> None:
    """Raise `ConfigError` for a file whose name does not say what will be written into it."""
    if file is not None and file.suffix.lower() not in endings:
        raise ConfigError(f"{option} {file}: a file that ends in {' or '.join(endings)} expected")


def print_json(content: dict[str, Any]) -> None:
    """Print a command's result as JSON on stdout."""
    sys.stdout.write(to_json(content, indent=2) + "\n")


def print_files(folder: Path) -> None:
    """Print where a run's or comparison's files are, and how to look at them."""
    print_note(f"files: {folder}; next: {gossamer_command('report', folder)}")


def print_picture(draw: Callable[..., str], console: Console) -> None:
    """Print what `draw(width=, coloured=)` returns, or a note where nothing can be drawn."""
    try:
        picture = draw(width=console.width, coloured=console.color_system is not None)
    except ConfigError as error:
        print_note(f"no picture: {error}")
        return
    if picture:
        console.file.write(f"\n{picture}\n")
