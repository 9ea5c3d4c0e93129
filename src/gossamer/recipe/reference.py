"""The reference of recipes: every key with its meaning, its default and an example.

It is made from the settings classes themselves, so it cannot differ from what is accepted.
"""

import textwrap
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal, NamedTuple, get_args, get_origin

import tomli_w
from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import to_jsonable_python

from gossamer.core.settings import Settings
from gossamer.core.units import Count, Duration, Rate, write_duration, write_rate
from gossamer.methods import METHODS, Method
from gossamer.recipe.loading import Recipe
from gossamer.tasks.registry import TASKS


class _Quantity(NamedTuple):
    """A kind of value that is written with a unit."""

    annotation: Any
    example: str
    write: Callable[[float], str]


_WIDTH = 100
_QUANTITIES = (
    _Quantity(Duration, "30s", write_duration),
    _Quantity(Rate, "100Mbit/s", write_rate),
    _Quantity(Count, "1.5B", "{:g}".format),
)
_PLAIN: dict[Any, Any] = {bool: True, int: 1, float: 1.0, str: "..."}

_INTRODUCTION = """\
# Every setting of a recipe, with its default value. A commented-out setting is unset, and shows
# an example. Your recipe only needs the settings that you change. A setting that several tasks or
# methods have is explained where it first appears.
"""


def reference() -> str:
    """Return the reference as TOML that is itself a valid recipe."""
    parts = [_INTRODUCTION]
    for name, field in Recipe.model_fields.items():
        if name == "seed":
            parts.append("\n".join(_key(name, field)))
        elif name == "task":
            parts.append(_choices("task", TASKS, "text"))
        elif name == "method":
            parts.append(_choices("method", METHODS, "diloco"))
        else:
            kind = field.annotation
            assert isinstance(kind, type)
            assert issubclass(kind, Settings)
            parts.append("\n".join([f"[{name}]  # {field.description}", *_keys(kind)]))
    return "\n\n".join(parts) + "\n"


def key_of(name: str) -> str | None:
    """Return the dotted key of the setting with this name; None where no section has one."""
    if name in ("method", "task"):
        return f"{name}.name"
    choices: dict[str, Mapping[str, Any]] = {"task": TASKS, "method": METHODS}
    for section, field in Recipe.model_fields.items():
        kinds = choices.get(section, {section: field.annotation}).values()
        if any(name in getattr(kind, "model_fields", ()) for kind in kinds):
            return f"{section}.{name}"
    return name if name in Recipe.model_fields else None


def _choices(section: str, kinds: Mapping[str, type[Settings]], shown: str) -> str:
    """Return a section whose keys depend on its `name`: one choice, then the keys of the others."""
    about = Recipe.model_fields[section].description
    common = set(Method.model_fields) if section == "method" else set()
    lines = [f"[{section}]  # {about}", "# the other settings depend on the name"]
    lines.append(f'name = "{shown}"')
    lines += _keys(kinds[shown], but=("name",))
    explained = {_meaning(key, field) for key, field in kinds[shown].model_fields.items()}
    for name, kind in kinds.items():
        if name != shown:
            keys = list(_alternative_keys(kind, explained, but=("name", *common)))
            lines += ["", f'# With name = "{name}":', *(keys or ["# no other settings"])]
    return "\n".join(lines)


def _alternative_keys(
    kind: type[Settings], explained: set[tuple[str, str]], but: tuple[str, ...]
) -> Iterator[str]:
    """Yield the keys of another choice as comments, and add their meanings to `explained`."""
    for name, field in kind.model_fields.items():
        if name in but:
            continue
        *explanation, line = _key(name, field)
        meaning = _meaning(name, field)
        if meaning not in explained:
            explained.add(meaning)
            yield from explanation
        yield line if line.startswith("#") else f"# {line}"


def _meaning(name: str, field: FieldInfo) -> tuple[str, str]:
    """Return a key with its description, as one name may mean different things."""
    return name, field.description or ""


def _keys(kind: type[Settings], but: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the lines of a section's keys."""
    for name, field in kind.model_fields.items():
        if name not in but:
            yield from _key(name, field)


def _key(name: str, field: FieldInfo) -> Iterator[str]:
    """Yield what a key means, and its line."""
    default = None if field.is_required() else field.get_default(call_default_factory=True)
    described = (field.description or "").strip()
    allowed = _allowed(field.annotation)
    if not all(word in described for word in allowed):
        described = f"{described} (allowed: {', '.join(allowed)})"
    yield from textwrap.wrap(described, _WIDTH, initial_indent="# ", subsequent_indent="#   ")
    if default is None or default == ():
        yield f"# {_line(name, example_of(field))}"
    else:
        quantity = _quantity(field.metadata)
        value = to_jsonable_python(default, exclude_none=True)
        if quantity is not None and not isinstance(value, str):
            value = quantity.write(value)
        yield _line(name, value)


def _line(name: str, value: Any) -> str:
    """Return `name = value` on one line, tables within as inline ones."""
    return f"{name} = {_inline(value)}"


def _inline(value: Any) -> str:
    if isinstance(value, Mapping):
        inner = ", ".join(f"{key} = {_inline(item)}" for key, item in value.items())
        return f"{{ {inner} }}" if inner else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(_inline(item) for item in value)}]"
    return tomli_w.dumps({"v": value}).removeprefix("v = ").strip()


def _allowed(annotation: Any) -> list[str]:
    """Return the words that a key allows, where it allows nothing else."""
    if get_origin(annotation) is Literal:
        return [_inline(word) for word in get_args(annotation)]
    for part in get_args(annotation):
        words = _allowed(part)
        if words:
            return words
    return []


def example_of(field: FieldInfo) -> Any:
    """Return a value that the field accepts: its own example, else one of its type."""
    if field.examples:
        return field.examples[0]
    return _example(field.annotation, field.metadata)


def _quantity(metadata: list[Any]) -> _Quantity | None:
    """Return the kind of quantity that a field with this metadata holds, if any."""
    for quantity in _QUANTITIES:
        _, *marks = get_args(quantity.annotation)
        if any(mark in metadata for mark in marks):
            return quantity
    return None


def _example(annotation: Any, metadata: list[Any]) -> Any:
    quantity = _quantity(metadata)
    if quantity is not None:
        return quantity.example
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        needed = {k: f for k, f in annotation.model_fields.items() if f.is_required()}
        shown = needed or dict(list(annotation.model_fields.items())[:1])
        return {name: example_of(field) for name, field in shown.items()}
    if get_origin(annotation) is Literal:
        return get_args(annotation)[0]
    if get_origin(annotation) is tuple:
        return [_example(get_args(annotation)[0], [])]
    least = next((m.ge for m in metadata if getattr(m, "ge", None) is not None), None)
    if annotation in _PLAIN:
        if least is None:
            return _PLAIN[annotation]
        return annotation(max(least, 1))
    for part in get_args(annotation):  # X | None, Annotated[X, ...]
        if part is type(None) or part in metadata:
            continue
        if hasattr(part, "__metadata__"):
            inner, *marks = get_args(part)
            return _example(inner, [*metadata, *marks])
        return _example(part, metadata)
    raise NotImplementedError(f"no example of {annotation!r}")
