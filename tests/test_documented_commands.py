"""Every command that is written down somewhere is understood as it stands."""

import argparse
import importlib.util
import runpy
import shlex
import sys
from pathlib import Path

import pytest

from harnesses.written_commands import (
    COMMANDS,
    PLACEHOLDER,
    ROOT,
    commands_of,
    understand,
)


def test_there_are_commands_everywhere() -> None:
    places = {place for place, _ in COMMANDS}
    assert {"README.md", "cluster.md", "digits.toml", "train.py", "own_loop.py"} <= places


@pytest.mark.parametrize(("place", "line"), COMMANDS, ids=lambda text: text.replace("/", " "))
def test_a_written_command_is_understood(place: str, line: str) -> None:
    understand(shlex.split(line))


class Parsed(Exception):
    """A program has understood its arguments."""


@pytest.mark.parametrize(("place", "line"), commands_of("python"), ids=lambda text: Path(text).name)
def test_a_written_program_exists_and_takes_its_arguments(
    place: str, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, *arguments = shlex.split(line)
    if program == "-m":
        assert importlib.util.find_spec(arguments[0])
        return
    if (place, line) == ("1-your-program.md", "train.py"):
        return  # the page has this program, and test_documented_programs.py runs it
    assert not any(map(PLACEHOLDER.fullmatch, arguments)), "nobody can paste a placeholder"
    path, parse = ROOT / program, argparse.ArgumentParser.parse_args

    def parse_and_stop(parser: argparse.ArgumentParser) -> None:
        parse(parser)  # exits where it does not understand
        raise Parsed

    if "parse_args" not in path.read_text(encoding="utf-8"):
        return
    monkeypatch.syspath_prepend(path.parent)
    monkeypatch.setattr(sys, "argv", [program, *arguments])
    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_and_stop)
    with pytest.raises(Parsed):
        runpy.run_path(str(path), run_name="__main__")
