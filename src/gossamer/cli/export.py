"""`gossamer export`: writes the model of a run for other programs."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from gossamer.cli.ending import note_loading
from gossamer.cli.options import JsonOption, print_json
from gossamer.cli.processes import ProxyOption, require_cluster_extra
from gossamer.cli.status import through_ssh
from gossamer.core.files import SCHEMA_VERSION, refuse_url
from gossamer.core.run_files import MODEL, site_file_of
from gossamer.core.shell import print_note
from gossamer.errors import ConfigError

if TYPE_CHECKING:
    from gossamer.report.exporting import Exported


def export(
    folder: Annotated[
        str,
        typer.Argument(
            metavar="RUN",
            help="A run, finished or not: its folder, its coordinator.json, or its bucket's URL.",
        ),
    ],
    *,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="New or empty folder for the model; default: export, in RUN if that is a folder.",
        ),
    ] = None,
    recipe: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="The run's recipe, only if the command asks for it: where files of the model have "
            "moved, or an earlier release has not saved their paths.",
        ),
    ] = None,
    best: Annotated[
        bool, typer.Option("--best", help="Write the saved round with the lowest held-out loss.")
    ] = False,
    round_number: Annotated[
        int | None,
        typer.Option("--round", metavar="N", min=1, help="Write this kept round of a real run."),
    ] = None,
    proxy: ProxyOption = None,
    json: JsonOption = False,
) -> None:
    """Write the newest model of a run, from what its workers have saved.

    The output names the round, the workers that were used, and those that were left out. No GPU is
    needed. `transformers` can load the models of the task causal_lm, and those of programs that use
    it or PEFT; others are written to model.safetensors.

    Examples:

        gossamer export runs/cluster

        gossamer export coordinator.json --out model

        gossamer export s3://bucket/run --out model
    """
    from gossamer.launch.later_runs import RUN_NAME, warn_of_later_run
    from gossamer.report.model_folder import has_launchers_model, replacing_model

    if best and round_number is not None:
        raise ConfigError("--best and --round both choose the round; give one of them")
    which: Literal["best"] | int | None = "best" if best else round_number
    path, is_url = Path(folder), "://" in str(folder)
    is_file = not is_url and not path.is_dir() and (path.suffix == ".json" or path.is_file())
    out = out or (Path() if is_url or is_file else path) / "export"
    refuse_url(out)
    if proxy is not None and not is_file:
        raise ConfigError("--proxy is for the way to a coordinator; give its file, or leave it out")
    path = Path(through_ssh(folder, with_model=True, with_best=best))
    fetch: Callable[..., Exported]
    if is_url or is_file or path.is_file():
        require_cluster_extra()
        from gossamer.launch.fetching import export_prepared, export_url

        fetch = (
            partial(export_url, folder) if is_url else partial(export_prepared, path, proxy=proxy)
        )
    else:
        warn_of_later_run(str(path), (mark.parent.name for mark in path.glob(f"*/{RUN_NAME}")))
        fetch = _export_of_folder(path)
    # Scripts may export to RUN/model, which their launch has written by now.
    replaces = out.name == MODEL and has_launchers_model(out.parent)
    with replacing_model(out.parent) if replaces else nullcontext(out) as new:
        exported = fetch(new, recipe, which=which)
    _print_export(exported, out, json=json)


def _export_of_folder(folder: Path) -> Callable[..., Exported]:
    """Return the export for a folder; a site's first asks for rollbacks that it has missed."""
    from gossamer.report.exporting import export_run

    if (site_file := site_file_of(folder)) is None:
        return partial(export_run, folder)
    require_cluster_extra()
    from gossamer.launch.fetching import export_started

    return partial(export_started, site_file, folder)


def _print_export(exported: Exported, out: Path, *, json: bool) -> None:
    selection = exported.selection
    if json:
        print_json(
            {
                "schema_version": SCHEMA_VERSION,
                "out": str(out),
                "round": selection.rounds,
                "finished": selection.is_final,
                **({"eval_loss": selection.best.loss} if selection.best else {}),
                "workers": list(selection.paths),
                "left_out": [{"worker": w, "reason": why} for w, why in selection.left_out.items()],
            }
        )
    else:
        typer.echo(f"{out} has the model of {selection.used_line()}")
        for line in selection.left_out_lines():
            typer.echo(line)
    if exported.note is not None:
        print_note(exported.note)
    note_loading(out)
