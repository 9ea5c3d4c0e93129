"""`gossamer init`: a commented recipe to begin with."""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from gossamer.cli.options import JsonOption, complete_from, print_json
from gossamer.core.files.atomic import SCHEMA_VERSION, write_atomically
from gossamer.core.shell import gossamer_command, print_note, printable
from gossamer.errors import ConfigError, nearest

_DATA = Path(__file__).parents[1] / "data"
EXAMPLES = "examples"  # the programs that the documentation speaks of


@dataclass(frozen=True)
class Kind:
    """A kind of recipe.

    Args:
        about: its purpose, in words.
        recipe: its file, below the package's data.
        program: the Python file that the recipe refers to, if any.
        command: the subcommand that runs the recipe.
    """

    about: str
    recipe: str
    program: str | None = None
    command: str = "train"


KINDS = {
    "text": Kind("a small language model on text", "templates/text.toml"),
    "images": Kind("a small network that classifies images", "templates/images.toml"),
    "own-model": Kind(
        "a model and data of your own", "templates/own-model.toml", "examples/own_model.py"
    ),
    "own-method": Kind(
        "a method of your own", "templates/own-method.toml", "examples/own_method.py"
    ),
    "cluster": Kind("four worker processes on this machine", "cluster.toml", command="launch"),
}


def init(
    name: Annotated[
        str,
        typer.Argument(
            metavar="[NAME]",
            help="Name of the recipe; the file is NAME.toml. The name of a kind selects that kind.",
            autocompletion=complete_from(lambda: [*KINDS, EXAMPLES]),
        ),
    ] = "text",
    *,
    kind: Annotated[
        str | None,
        typer.Option(
            metavar="|".join(KINDS),
            help="Kind of recipe; default: text.",
            autocompletion=complete_from(lambda: KINDS),
        ),
    ] = None,
    json: JsonOption = False,
) -> None:
    """Write a new recipe with comments.

    The kinds own-model and own-method also write a Python file for you to edit. `gossamer init
    examples` writes the example programs of the documentation into the folder examples.

    Examples:

        gossamer init

        gossamer init my-run --kind images

        gossamer init own-method
    """
    if name == EXAMPLES and kind is None:
        _write(_example_files(), json=json)
        return
    stem = name.removesuffix(".toml")
    chosen = kind or (stem if stem in KINDS else "text")
    if chosen not in KINDS:
        raise ConfigError(f"--kind {chosen!r}: unknown; {nearest(chosen, KINDS)}")
    about = KINDS[chosen]
    recipe = Path(f"{stem}.toml")
    if recipe.name == ".toml":
        raise ConfigError(f"{name!r} names no recipe; give a NAME, such as my-run")
    if recipe.parent != Path() and not recipe.parent.is_dir():
        raise ConfigError(f"no folder {str(recipe.parent)!r}; make it first, or name another")
    program = None
    if about.program is not None:  # named like a module, so that it can be imported
        program = recipe.with_name(re.sub(r"\W", "_", recipe.stem) + ".py")
    files = {recipe: _recipe_text(about, stem, program)}
    if program is not None and about.program is not None:
        files[program] = (_DATA / about.program).read_text(encoding="utf-8")
    _write(files, gossamer_command(about.command, stem), json=json)


def _recipe_text(kind: Kind, stem: str, program: Path | None) -> str:
    """Return the recipe under a header of its own: what it is, and how to use it."""
    text = (_DATA / kind.recipe).read_text(encoding="utf-8")
    if text.startswith("#"):  # a shipped recipe, whose header does not fit the copy
        text = text.partition("\n\n")[2]
    if program is not None:
        text = text.replace("FILE.py", program.name)
    lines = [
        f"{kind.about[0].upper()}{kind.about[1:]}.",
        "",
        f"    gossamer {shlex.join([kind.command, stem])}",
        "    gossamer recipes --reference    # every key that a recipe can have",
    ]
    return "".join(printable(f"# {line}").rstrip() + "\n" for line in lines) + f"\n{text}"


def _example_files() -> dict[Path, str]:
    sources = sorted((_DATA / EXAMPLES).glob("*.py"))
    return {Path(EXAMPLES) / p.name: p.read_text(encoding="utf-8") for p in sources}


def _write(files: dict[Path, str], command: str | None = None, *, json: bool) -> None:
    """Write new files, all or none, and print their names and the command that runs them."""
    there = [str(path) for path in files if path.exists()]
    if there:
        raise ConfigError(f"{' and '.join(there)}: exists already; give another NAME")
    for path, text in files.items():
        path.parent.mkdir(exist_ok=True)
        write_atomically(path, text)
    names = [str(path) for path in files]
    if json:
        print_json({"schema_version": SCHEMA_VERSION, "files": names, "command": command})
        return
    print_note("written: " + ", ".join(names))
    if command is not None:
        print_note(f"run it with: {command}")
