"""The base class of all settings: immutable, strict, with clear error messages.

Recipe sections, hyperparameters of methods, network and fault plans are all `Settings`. A wrong
value or an unknown name raises `ConfigError` when the object is built, never later.
"""

from enum import Flag, auto
from typing import Any, get_args

from pydantic import BaseModel, ConfigDict, ValidationError, ValidationInfo, field_validator

from gossamer.core.checks import WHOLE_NUMBER_MAX, shortened
from gossamer.errors import ConfigError, nearest

# pydantic's messages in the terms of TOML.
_EXPECTED = {
    **dict.fromkeys(("int_type", "int_parsing", "int_from_float"), "give a whole number"),
    **dict.fromkeys(("float_type", "float_parsing"), "give a number, such as 2, 0.5 or 1e-3"),
    "tuple_type": "a list expected, such as [1, 2]",
    "model_type": "a table expected, such as {key = 1}",
}


class Scope(Flag):
    """The uses of a setting, declared at its field: `seed: Annotated[int, Scope.PROGRAMS]`.

    Without one, a setting is for recipes only, the same at all sites, and fixed for the run.
    `[network]`, `[timing]`, `[faults]` and `[run]` are then for simulations, `[cluster]` for real
    processes.
    """

    PROGRAMS = auto()  # `--set` takes it in a run of programs, without a recipe
    CHANGEABLE = auto()  # a run between real processes may resume with another value
    SITE = auto()  # sites may differ in it
    REAL = auto()  # it applies between real processes, unlike the rest of its section
    SIMULATED = auto()  # it applies to simulations, unlike the rest of its section
    PLAYED = auto()  # `run.play` imitates it between real processes
    FAULT = auto()  # it injects faults


def keys_with(scopes: Scope, model: type[BaseModel], prefix: str = "") -> tuple[str, ...]:
    """Return the dotted keys of the settings with any of the scopes, also in sections."""
    keys: list[str] = []
    for name, field in model.model_fields.items():
        if any(isinstance(note, Scope) and scopes & note for note in field.metadata):
            keys.append(prefix + name)
        elif isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            keys += keys_with(scopes, field.annotation, f"{prefix}{name}.")
    return tuple(keys)


class Settings(BaseModel):
    """Frozen keyword-only settings; unknown names and wrong types are a `ConfigError`."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", allow_inf_nan=False, validate_default=True, strict=False
    )

    def __init__(self, /, **values: Any) -> None:
        try:
            super().__init__(**values)
        except ValidationError as error:
            raise ConfigError(explain(error, type(self))) from None

    def __setattr__(self, name: str, value: object) -> None:
        if name in self.__private_attributes__:
            super().__setattr__(name, value)
            return
        raise ConfigError(
            f"{type(self).__name__}.{name} cannot be changed; give it when the object is made (a "
            f"method keeps what changes in its state, which `init` returns)"
        )

    @field_validator("*", mode="before")
    @classmethod
    def _true_is_no_number(cls, value: object, info: ValidationInfo) -> object:
        if isinstance(value, bool) and info.field_name is not None:
            kinds = _kinds(cls.model_fields[info.field_name].annotation)
            if bool not in kinds and (int in kinds or float in kinds):
                raise ValueError(f"a number expected; got {value!r}")
        return value

    @field_validator("*", mode="after")
    @classmethod
    def _fits_64_bits(cls, value: object) -> object:
        if isinstance(value, int) and abs(value) > WHOLE_NUMBER_MAX:
            raise ValueError("a whole number below 2^64 expected; got a larger one")
        return value


def explain(error: ValidationError, model: type[BaseModel], prefix: str = "") -> str:
    """Return a fault of a pydantic error as one line: where, what was given, what is allowed.

    A name that does not exist comes first: a setting that is missing may be that one, misspelt.

    Args:
        prefix: dotted key of the whole that was refused; "" where it has none.
    """
    fault = min(error.errors(), key=lambda fault: fault["type"] != "extra_forbidden")
    loc = [str(part) for part in fault["loc"]]
    where = ".".join([prefix, *loc] if prefix else loc)
    if fault["type"] == "extra_forbidden":
        return f"unknown setting {where!r}; {nearest(loc[-1], _names_at(loc[:-1], model))}"
    message = fault["msg"].removeprefix("Value error, ").removeprefix("Assertion failed, ")
    message = message[:1].lower() + message[1:] if message[1:2].islower() else message
    message = _EXPECTED.get(fault["type"], message)
    # What a table within, or a check over several settings, says begins with the setting's name.
    name, colon, rest = message.partition(": ")
    if colon and name.split(".")[0] in _names_at(loc, model):
        where, message = f"{where}.{name}".removeprefix("."), rest
    return f"{where}: {message}{_given(fault)}" if where else f"{message}{_given(fault)}"


def _given(fault: Any) -> str:
    """Return the given value, where the message does not speak of it: only our own checks do."""
    if fault["type"] in ("missing", "value_error", "assertion_error"):
        return ""
    return f"; got {shortened(repr(fault.get('input')))}"


def _names_at(loc: list[str], model: type[BaseModel]) -> list[str]:
    """Return the names of the settings in the table at `loc`; none if it is no table."""
    current: type[BaseModel] | None = model
    for part in loc:
        if part.isdigit():
            continue  # an element of a list, whose kind was found at its name
        field = current.model_fields.get(part) if current is not None else None
        kinds = _kinds(field.annotation) if field is not None else []
        tables = [k for k in kinds if isinstance(k, type) and issubclass(k, BaseModel)]
        current = tables[0] if tables else None
    return list(current.model_fields) if current is not None else []


def _kinds(annotation: object) -> list[object]:
    """Return a type and its parts: `tuple[int, ...] | None` includes int and None."""
    return [annotation, *(kind for part in get_args(annotation) for kind in _kinds(part))]
