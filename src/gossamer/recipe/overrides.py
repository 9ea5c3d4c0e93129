"""Settings as they are written on the command line: KEY.KEY=VALUE."""

import tomllib
from collections.abc import Sequence
from typing import Any

from gossamer.core.checks import NESTING_MAX, check_limit, shortened
from gossamer.core.files.text_files import parse_toml
from gossamer.errors import ConfigError


def apply_overrides(values: dict[str, Any], overrides: Sequence[str]) -> dict[str, Any]:
    """Return `values` with each `key.key=value` set; missing tables are created."""
    result = {k: dict(v) if isinstance(v, dict) else v for k, v in values.items()}
    for text in overrides:
        dotted, equals, literal = text.partition("=")
        keys = [key.strip() for key in dotted.split(".")]
        if not equals or not all(keys):
            raise ConfigError(f"--set {text!r}: KEY=VALUE expected, such as train.workers=4")
        check_limit(len(keys), NESTING_MAX, "--set: parts of a key", "check its dots")
        table = result
        for depth, key in enumerate(keys[:-1], start=1):
            inner = table.setdefault(key, {})
            if not isinstance(inner, dict):
                raise ConfigError(
                    f"--set {text!r}: {'.'.join(keys[:depth])} has no settings below it"
                )
            table = inner
        table[keys[-1]] = parse_value(literal)
    return result


def parse_value(text: str) -> Any:
    """Return the TOML number, boolean, string, array or inline table in `text`; else `text`.

    Raises `ConfigError` for one that is beyond the limits, or that a recipe's file cannot hold.
    """
    if any("\ud800" <= character <= "\udfff" for character in text):  # bytes of another encoding
        raise ConfigError(
            f"the value {shortened(text)!r} is not in UTF-8; type or rename it in UTF-8"
        )
    try:
        parsed = parse_toml(f"value = {text}")
    except tomllib.TOMLDecodeError:
        return text
    except ValueError as error:
        raise ConfigError(f"the value {shortened(text)!r}: {error}") from None
    value = parsed["value"]
    simple = list(parsed) == ["value"] and isinstance(value, bool | int | float | str | list | dict)
    return value if simple else text


def split_outside_brackets(text: str) -> list[str]:
    """Split at commas that stand in no brackets and no quotes."""
    pieces = [""]
    depth = 0
    quote = ""
    for character in text:
        if quote:
            quote = "" if character == quote else quote
        elif character in "\"'":
            quote = character
        elif character in "[{":
            depth += 1
        elif character in "]}":
            depth -= 1
        if character == "," and depth == 0 and not quote:
            pieces.append("")
        else:
            pieces[-1] += character
    return pieces
