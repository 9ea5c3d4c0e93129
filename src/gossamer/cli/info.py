"""`gossamer recipes`, `methods` and `doctor`: included recipes and methods, and a self-test."""

import hashlib
import inspect
import os
import platform
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from importlib import resources
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Annotated, Any

import typer
from pydantic_core import to_jsonable_python

from gossamer.cli.options import (
    JsonOption,
    complete_from,
    method_names,
    print_json,
    shipped_names,
)
from gossamer.core.process.cgroups import usable_cores
from gossamer.core.shell import gossamer_command
from gossamer.core.units import format_bytes
from gossamer.errors import ConfigError, GossamerError, nearest

SHAKESPEARE_SHA256 = "78a72a12249abd2727f764acfa223b759135f8143c58692e80180d719114d5b8"


def recipes(
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="NAME",
            help="Recipe to print.",
            autocompletion=complete_from(shipped_names),
        ),
    ] = None,
    reference: Annotated[
        bool,
        typer.Option(
            "--reference", help="Explain every setting, with its default value or an example."
        ),
    ] = False,
    json: JsonOption = False,
) -> None:
    """List the included recipes, print one, or explain all settings.

    Examples:

        gossamer recipes

        gossamer recipes digits > my.toml

        gossamer recipes --reference
    """
    from gossamer.recipe.loading import shipped_recipes

    if reference:
        from gossamer.recipe.reference import reference as text_of_reference

        if name is not None or json:
            raise ConfigError(
                "--reference explains the settings of all recipes; give nothing else with it"
            )
        sys.stdout.write(text_of_reference())
        return

    texts = {key: path.read_text(encoding="utf-8") for key, path in shipped_recipes().items()}
    if name is not None and name not in texts:
        raise ConfigError(f"no shipped recipe {name!r}; {nearest(name, texts)}")
    if json:
        print_json({"recipes": texts if name is None else {name: texts[name]}})
    elif name is not None:
        sys.stdout.write(texts[name])
    else:
        for key, text in texts.items():
            comment = " ".join(text.partition("\n\n")[0].replace("#", "").split())
            typer.echo(f"{key:<12} {comment.partition('. ')[0]}")


def methods(
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="NAME",
            help="Method or preset to explain.",
            autocompletion=complete_from(method_names),
        ),
    ] = None,
    json: JsonOption = False,
) -> None:
    """List the methods, or explain one: equations, settings, cost, and when to use it.

    Examples:

        gossamer methods

        gossamer methods gasloc

        gossamer methods --json
    """
    from gossamer.methods import METHODS, PRESETS, find_method
    from gossamer.report.tables import stdout_console

    if name is not None:
        kind, preset = find_method(name)
        about = _describe(kind)
        if json:
            print_json({"name": name, "preset": preset, **about, "explanation": _explained(kind)})
            return
        console = stdout_console()
        if preset:
            console.print(f"{name} is {kind.name} with {_written(preset)}\n")
        console.print(_explained(kind), soft_wrap=True)
        console.print("\nSettings [default]")
        _print_settings(about["hyperparameters"])
        tried = gossamer_command("compare", "digits", "--method", name, "--method", "local_sgd")
        console.print(f"\nTry it: {tried}", soft_wrap=True)
        return
    described = {name: _describe(kind) for name, kind in METHODS.items()}
    presets = {name: {"method": base, **settings} for name, (base, settings) in PRESETS.items()}
    if json:
        print_json({"methods": described, "presets": presets})
        return
    console = stdout_console()
    for label, about in described.items():
        console.print(f"{label}: {about['summary']}")
        _print_settings(about["hyperparameters"])
        console.print()
    console.print("Presets (use them as a name):")
    for label, (base, settings) in PRESETS.items():
        console.print(f"    {label}: {base} with {_written(settings)}", soft_wrap=True)
    console.print(
        "\nGive no method, and `launch` and `prepare` take the preset `recommended`. From three "
        "sites on, their machines share its merging. If that needs too much memory or bandwidth, "
        "choose another method; `gossamer plan` compares them."
    )


def _print_settings(fields: list[dict[str, Any]]) -> None:
    from gossamer.report.tables import stdout_console

    for field in fields:
        default = field["default"]
        if isinstance(default, dict) and list(default) == ["name"]:
            default = default["name"]  # as a recipe may write it
        default = "" if default is None else f" [{default}]"
        line = f"    {field['name']}{default}  {field['meaning']}"
        stdout_console().print(line, soft_wrap=True)


def _written(settings: dict[str, Any]) -> str:
    return ", ".join(f"{key} = {value}" for key, value in settings.items())


def _explained(kind: Any) -> str:
    """Return the docstring of a method's file, or of its class where that says more."""
    texts = (sys.modules[kind.__module__].__doc__, kind.__doc__)
    return max((inspect.cleandoc(text or "") for text in texts), key=len)


def doctor(json: JsonOption = False) -> None:
    """Check the installation: versions, memory, data, disk space, and a small simulation.

    Exits with 3 if a check fails.

    Examples:

        gossamer doctor

        gossamer doctor --json
    """
    from gossamer.report.tables import fields_table, stdout_console

    facts = _facts()
    checks = {
        "shipped text": _checked(_check_data),
        "shipped images": _checked(_check_images),
        "write permission": _checked(_check_writing),
        "disk space": _checked(_check_disk),
        "self-test": _checked(_check_simulation),
    }
    healthy = all(check["ok"] for check in checks.values())
    if json:
        print_json({"healthy": healthy, "facts": facts, "checks": checks})
    else:
        console = stdout_console()
        console.print(fields_table("this machine", {k: str(v) for k, v in facts.items()}))
        lines = {k: f"{'ok' if c['ok'] else 'WRONG'}: {c['detail']}" for k, c in checks.items()}
        console.print(fields_table("checks", lines))
    if not healthy:
        raise typer.Exit(3)


def _describe(kind: Any) -> dict[str, Any]:
    module_doc = sys.modules[kind.__module__].__doc__ or ""
    fields = []
    for name, field in kind.model_fields.items():
        default = None if field.is_required() else field.get_default(call_default_factory=True)
        shown = to_jsonable_python(default)  # some defaults are settings of their own
        fields.append({"name": name, "default": shown, "meaning": field.description or ""})
    return {"summary": module_doc.strip().split("\n")[0], "hyperparameters": fields}


def _facts() -> dict[str, Any]:
    import torch

    gpus = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
    return {
        "gossamer": _version_of("gossamer"),
        "python": platform.python_version(),
        "torch": torch.__version__,
        "platform": platform.platform(),
        "cores": usable_cores(),
        "torch threads": torch.get_num_threads(),
        "GPUs": ", ".join(gpus) or "none: recipes train on the CPU",
        "memory": _memory(),
        "matplotlib (pictures)": _version_of("matplotlib"),
        "Fashion-MNIST": _fashion_mnist(),
    }


def _version_of(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "not installed"


def _memory() -> str:
    if not hasattr(os, "sysconf") or "SC_PHYS_PAGES" not in os.sysconf_names:
        return "unknown"
    return format_bytes(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))


def _checked(check: Callable[[], str]) -> dict[str, Any]:
    """Return the result of a check, or why it fails."""
    try:
        return {"ok": True, "detail": check()}
    except (GossamerError, OSError) as error:
        return {"ok": False, "detail": str(error)}


def _check_data() -> str:
    content = (resources.files("gossamer") / "data" / "shakespeare.txt.xz").read_bytes()
    digest = hashlib.sha256(content).hexdigest()
    if digest != SHAKESPEARE_SHA256:
        raise OSError(f"the shipped text is damaged (sha256 {digest[:12]}...); install again")
    return f"{len(content)} bytes, checksum right"


def _check_images() -> str:
    from gossamer.tasks.data.image_files import find_images

    train, test = find_images("digits").load()
    return f"digits: {len(train.labels)} to train on, {len(test.labels)} held out"


def _fashion_mnist() -> str:
    from gossamer.tasks.data.image_files import FASHION_MNIST_DIR

    if FASHION_MNIST_DIR.is_dir():
        return str(FASHION_MNIST_DIR)
    return "not installed (Debian's package dataset-fashion-mnist)"


def _check_writing() -> str:
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".gossamer-doctor-") as folder:
        (Path(folder) / "probe").write_text("probe", encoding="utf-8")
    return f"{Path.cwd()} can be written to"


def _check_disk() -> str:
    free = shutil.disk_usage(Path.cwd()).free
    if free < 1e9:
        raise OSError(
            f"{format_bytes(free)} free in {Path.cwd()}; a run with checkpoints needs 1 GB"
        )
    return f"{format_bytes(free)} free"


def _check_simulation() -> str:
    from gossamer.recipe.loading import build_recipe
    from gossamer.recipe.validation import prepare
    from gossamer.sim.simulate import simulate

    tables = {
        "task": {"model": "llama-tiny", "eval_sequences": 4, "probe_sequences": 1},
        "train": {"workers": 2, "rounds": 2, "batch_size": 1, "sequence_length": 16},
        "method": {"name": "diloco", "inner_steps": 2},
    }
    prepared = prepare(build_recipe(tables, base=Path.cwd()))
    begun = time.perf_counter()
    result = simulate(
        method=prepared.recipe.method,
        task=prepared.task,
        workers=2,
        rounds=2,
        training=prepared.recipe.train,
    )
    took = time.perf_counter() - begun
    return f"2 workers, 2 rounds in {took:.1f} s; loss {result.summary['eval_loss']:.3f}"
