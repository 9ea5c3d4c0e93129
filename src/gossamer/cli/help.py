"""Help pages whose examples can be pasted, command lines that end in a program's, and refusals."""

import re
from copy import copy
from itertools import pairwise
from typing import Any

from pydantic import ValidationError
from typer.core import TyperCommand, TyperGroup

from gossamer.core.checks import shortened
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError

PROGRAM = "gossamer.program"  # in a context's `meta`: the words after `--`


def _write_help(command: Any, kind: Any, ctx: Any, formatter: Any) -> None:
    """Write the help page of typer's `kind`, then the examples as this user has to type them.

    Each is on one line. In the text above them rich breaks lines, and a broken command cannot be
    pasted.
    """
    about = copy(command)
    about.help, _, examples = (command.help or "").partition("Examples:\n\n")
    for option in about.get_params(ctx):
        if getattr(option, "is_flag", False):  # newer typers would show `--attach <bool>`
            option.metavar = ""
    kind.format_help(about, ctx, formatter)
    if not examples:
        return
    formatter.write("Examples:\n\n")
    for line in examples.split("\n\n"):
        name, space, arguments = line.strip().partition(" ")
        program = gossamer_command() if name == "gossamer" else name
        formatter.write(f"  {program}{space}{arguments}\n")


class CommandWithExamples(TyperCommand):
    """A command whose help ends with the examples of its docstring."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Write the help page and the examples."""
        _write_help(self, TyperCommand, ctx, formatter)


class GroupWithExamples(TyperGroup):
    """A group of commands whose help ends with the examples of its docstring, if any."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Write the help page and the examples."""
        _write_help(self, TyperGroup, ctx, formatter)


class CommandWithProgram(CommandWithExamples):
    """A command that may end in `-- PROGRAM ...`, the command line of a program of the user's."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Read the options, and keep the program's words as they are."""
        return list(super().parse_args(ctx, _without_program(self, ctx, args)))

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Add the program to the usage line."""
        return [*super().collect_usage_pieces(ctx), "[-- PROGRAM ...]"]


class GroupWithProgram(GroupWithExamples):
    """A group whose own command may end in a program's, as a `CommandWithProgram` does."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Read the options, and keep the program's words as they are."""
        if args[:1] and args[0] in self.commands:
            return list(super().parse_args(ctx, args))
        own = _without_program(self, ctx, args) or args[:1]  # no words at all ask for the help
        return list(super().parse_args(ctx, own))


def _without_program(command: Any, ctx: Any, args: list[str]) -> list[str]:
    """Return a command's own words, and put those after `--` into the context."""
    own = args
    program = list[str]()
    if "--" in args:
        at = args.index("--")
        own = args[:at]
        program = args[at + 1 :]
    elif command.name == "launch" and any(word.partition("=")[0] == "--method" for word in args):
        raise ConfigError(
            "--method is for a program of your own: end the line with `--` and its command, "
            "such as `-- python train.py`; for a recipe use --set method.name=NAME"
        )
    elif "--help" not in args:
        options = (option for option in command.params if not getattr(option, "is_flag", True))
        word = _program_in(args, {name for option in options for name in option.opts})
        if word:
            raise ConfigError(
                f"{word}: a program's command needs `--` before it, as in `-- python train.py`"
            )
    ctx.meta[PROGRAM] = tuple(program)
    return own


def _program_in(words: list[str], options_with_values: set[str]) -> str | None:
    """Return the first word that names a usual launcher of scripts, and is no option's value."""
    for before, word in pairwise(words):
        is_launcher = re.fullmatch(r"python[\d.]*|torchrun|accelerate|deepspeed", word)
        if is_launcher and before not in options_with_values:
            return word
    return None


def _number_refusal(error: Any) -> str | None:
    """Return the refusal of a number with its value and range, which newer typers leave out."""
    if not isinstance(error.__cause__, ValidationError):
        return None
    fault = error.__cause__.errors()[0]
    if not fault["type"].startswith(("int_", "float_", "greater_", "less_")):
        return None
    allowed = "a whole number" if fault["type"].startswith("int_") else "a number"
    for word, bound in ("from", error.param.min), ("up to", error.param.max):
        if bound is not None:
            allowed += f" {word} {bound}"
    return f"{error.param.opts[0]}: give {allowed}; got {shortened(repr(fault['input']))}"


def refusal(error: Any) -> str:
    """Return what is wrong with a command line, and how to write what was probably meant."""
    message = error.format_message() if hasattr(error, "format_message") else str(error)
    message = _number_refusal(error) or message
    if sizes := re.search(r"--workers'?: .*'(\d+)(?::|-|\.\.)(\d+)'", message):
        prepare = gossamer_command("prepare", "--workers", ":".join(sizes.groups()))
        return (
            f"{message.rstrip('.')}. For an elastic run use `{prepare} --coordinator HOST:PORT "
            f"--out DIR`, which prints the command for each machine"
        )
    context = getattr(error, "ctx", None)
    parameters = [] if context is None else context.command.params
    known = {option for parameter in parameters for option in parameter.opts}
    option = getattr(error, "option_name", None)
    if "--set" in known and option:
        from gossamer.recipe.reference import key_of

        key = key_of(option.lstrip("-").replace("-", "_"))
        if key is not None:
            return f"no option {option}; change this setting with --set {key}=..."
    if extra := re.search(r"extra argument.* \((.+)\)", message):
        word = extra[1].split()[0]
        if "--set" in known and "=" in word:
            return f"{word}: settings need --set before each: --set {word}"
        if "--method" in known:
            return f"{word}: methods need --method before each: --method {word}"
    unknown = re.search(r"No such command '([^']+)'\.?$", message)
    if "--parameters" in known and unknown:
        return (
            f"{unknown[1]}: a plan needs options, such as --parameters 7B --site 8xH100; for the "
            f"time of a recipe use {gossamer_command('plan', 'time')} RECIPE"
        )
    return str(message).rstrip(".")
