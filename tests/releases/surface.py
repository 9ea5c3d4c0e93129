"""Prints the public names, arguments and flags of the gossamer that is imported."""

import importlib.util
import inspect
from collections.abc import Iterator
from typing import Any

import typer

import gossamer
import gossamer.cli

# What README, docs and the shipped methods import besides `gossamer.__all__`.
BELOW = {
    "cluster.export": ["export_averaged"],
    "cluster.join": ["Run", "join"],
    "comm.buffers": ["synchronise_buffers"],
    "comm.coding": ["Coding", "start_of"],
    "comm.collectives": ["all_reduce_until_complete", "average_survivors"],
    "comm.common": ["CommonVectors"],
    "comm.neighbours": ["mix_buffers", "mix_neighbours"],
    "comm.pairs": ["average_pair", "partners_values"],
    "comm.push": ["push_shares"],
    "config": ["load_recipe"],
    "deployment": ["job_of"],
    "errors": ["Interrupted"],
    "integrations": ["GossamerCallback"],
    "methods.base": ["Sends", "state_of"],
    "outer.nesterov": ["nesterov_step_"],
    "program": ["Run", "join"],
    "sim.listener": ["Listener"],
    "training.images": ["ImageTask"],
    "training.task_settings": ["TaskSettings"],
    "training.text": ["TextTask"],
}


def _names(path: str, thing: Any) -> Iterator[str]:
    yield path
    yield from (f"{path}({name})" for name in getattr(thing, "model_fields", {}))
    if inspect.isfunction(thing):
        yield from (f"{path}({name})" for name in inspect.signature(thing).parameters)
    for owner in thing.__mro__ if inspect.isclass(thing) else ():
        if owner.__module__.startswith("gossamer"):
            yield from (f"{path}.{n}" for n in vars(owner) if not n.startswith(("_", "model_")))


def _flags(path: str, command: Any) -> Iterator[str]:
    yield path
    for parameter in command.params:
        flags = (*parameter.opts, *parameter.secondary_opts)
        yield from (f"{path} {flag}" for flag in flags if flag.startswith("-"))
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        yield from _flags(f"{path} {name}", command.get_command(None, name))


def surface() -> set[str]:
    """Return one line for each name, argument and flag."""
    found = set(_flags("gossamer", typer.main.get_command(gossamer.cli.app)))
    for name in gossamer.__all__:
        found.update(_names(f"gossamer.{name}", getattr(gossamer, name)))
    for module, names in BELOW.items():
        path = f"gossamer.{module}"
        if importlib.util.find_spec(path) is not None:
            held = vars(importlib.import_module(path))
            found.update(
                n for name in names if name in held for n in _names(f"{path}.{name}", held[name])
            )
    return found


if __name__ == "__main__":
    print(*sorted(surface()), sep="\n")
