"""`gossamer export`, `sample` and `sensitivity`: use and examine the model of a run."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from gossamer.cli.control import through_ssh
from gossamer.cli.ending import note_loading
from gossamer.cli.options import JsonOption, SetOption, print_json
from gossamer.cli.processes import ProxyOption, require_cluster_extra
from gossamer.core.checks import SAMPLE_LENGTH_MAX, check_limit
from gossamer.core.files.atomic import SCHEMA_VERSION, refuse_url, write_atomically
from gossamer.core.files.run_files import MODEL, WORKER_GLOB, site_file_of
from gossamer.core.shell import print_note
from gossamer.errors import CheckpointError, ConfigError

if TYPE_CHECKING:
    from torch import Tensor

    from gossamer.recipe.validation import Prepared
    from gossamer.report.exporting import Exported
    from gossamer.runtime.measure.sensitivity import SensitivityResult
    from gossamer.training.generate import Writer


RunArgument = Annotated[Path, typer.Argument(metavar="RUN", help="Folder of a finished run.")]
SourceArgument = Annotated[
    Path,
    typer.Argument(
        metavar="RECIPE|RUN",
        help="A recipe, which is trained first, or the folder of a finished run.",
    ),
]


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
    from gossamer.launch.sites.later_runs import RUN_NAME, warn_of_later_run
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


def sample(
    run: RunArgument,
    *,
    prompt: Annotated[
        str,
        typer.Option(
            help="Text to continue; for a model trained on conversations, the user's message."
        ),
    ] = "\n",
    length: Annotated[int, typer.Option(help="Number of bytes or tokens to generate.")] = 600,
    temperature: Annotated[
        float,
        typer.Option(help="Sampling temperature; 0: greedy decoding."),
    ] = 0.8,
    seed: Annotated[int, typer.Option(help="Random seed for sampling.")] = 0,
    json: JsonOption = False,
) -> None:
    """Generate text with the averaged model of a finished run.

    Examples:

        gossamer sample runs/demo-1/diloco

        gossamer sample runs/demo-1/gasloc --prompt "KING HENRY. " --length 300 --temperature 0.6
    """
    from gossamer.tasks.data.chat import ChatTemplate
    from gossamer.training.generate import stream

    check_limit(length, SAMPLE_LENGTH_MAX, "--length: bytes or tokens")
    writer = _writer_of(run)
    pieces = stream(writer, prompt, length=length, temperature=temperature, seed=seed)
    if json:
        print_json({"prompt": prompt, "text": "".join(pieces), "seed": seed})
        return
    if not isinstance(writer.vocabulary, ChatTemplate):  # an answer does not continue its question
        sys.stdout.write(prompt)
    for piece in pieces:
        sys.stdout.write(piece)
        sys.stdout.flush()
    sys.stdout.write("\n")


def _writer_of(run: Path) -> Writer:
    """Return a run's averaged model as a writer. It needs no data, which may be elsewhere."""
    from gossamer.report.run_folder import RunFolder, read_json_object
    from gossamer.tasks.causal_lm import exported_writer
    from gossamer.tasks.models.llama import SHAPES, Llama
    from gossamer.training.generate import Writer

    folder = RunFolder(run)
    weights = folder.averaged_model()
    about = read_json_object(folder.path / "model.json")
    window = int(about["sequence_length"])
    if about["task"] == "causal_lm":
        is_chat = about.get("chat", False)
        return exported_writer(folder.exported, about["model"], window, is_chat=is_chat)
    if about["task"] != "text":
        raise ConfigError(f"{str(run)!r} holds a model for {about['task']}; only text is sampled")
    model = Llama(SHAPES[about["model"]])
    missing = {name for name, _ in model.named_parameters()} - set(weights)
    if missing:
        raise CheckpointError(f"{str(run)!r}: model.safetensors lacks {sorted(missing)[0]!r}")
    model.load_state_dict(weights, strict=False)  # a tied weight is stored once
    return Writer.of_bytes(model, window)


def sensitivity(
    source: SourceArgument,
    *,
    share: Annotated[
        float, typer.Option(help="Largest share of the parameters in the proposed blocks.")
    ] = 0.43,
    rounds: Annotated[
        int | None, typer.Option(help="Number of rounds to train a RECIPE; default: train.rounds.")
    ] = None,
    changes: SetOption = None,
    out: Annotated[
        Path | None,
        typer.Option("--out", metavar="FILE", help="File for the proposal (TOML)."),
    ] = None,
    json: JsonOption = False,
) -> None:
    """Find the parts of the model that make the workers' predictions differ.

    The command averages one block of the model at a time over the workers, and measures how much
    the JS distance of their predictions falls. Then it proposes which blocks the workers should
    average. For the model of your own loop, call `gm.choose_subset`.

    Examples:

        gossamer sensitivity runs/demo-1/GlobalM1LocalM2

        gossamer sensitivity demo-short --set method.name=GlobalM1 --rounds 3 --out subset.toml
    """
    from gossamer.runtime.measure.sensitivity import propose_subset, recipe_fragment, sensitivity_of

    if not 0 < share <= 1:
        raise ConfigError(f"--share must be above 0 and at most 1; got {share}")
    if out is not None and out.exists():
        raise ConfigError(f"--out {str(out)!r} exists and is not overwritten")
    if out is not None and not out.parent.is_dir():
        raise ConfigError(
            f"--out {str(out)!r}: there is no folder {str(out.parent)!r}; make it first"
        )
    if source.is_dir():
        if rounds is not None or changes:
            raise ConfigError("--rounds and --set are for a RECIPE; this run is trained already")
        trained = _of_run(source)
    else:
        trained = _trained_briefly(source, rounds, changes or [])
    task, layout = trained.prepared.task, trained.prepared.layout
    training = trained.prepared.recipe.train
    result = sensitivity_of(task, layout, trained.parameters, trained.averaged, training)
    chosen = propose_subset(result, share)
    fragment = recipe_fragment(chosen)
    if out is not None:
        write_atomically(out, fragment)
    if json:
        names = [block.name for block in chosen]
        proposal = {"share": share, "blocks": names, "recipe": fragment}
        print_json({"schema_version": 1, **result.to_dict(), "proposal": proposal})
    else:
        _print_ranking(result, fragment)
    if out is not None:
        print_note(f"written to {out}; copy it into the [method] of a recipe")


@dataclass(frozen=True, slots=True)
class _Trained:
    """A trained recipe: the workers' parameters [M, P], and the averaged model's state dict."""

    prepared: Prepared
    parameters: Tensor
    averaged: dict[str, Tensor]


def _of_run(path: Path) -> _Trained:
    from gossamer.recipe.validation import prepare
    from gossamer.report.run_folder import RunFolder

    folder = RunFolder(path)
    if any(path.glob(WORKER_GLOB)) and (
        not folder.has_begun or folder.settings()["task.name"] == "program"
    ):
        raise ConfigError(
            f"{str(path)!r} does not record how to build its model; if your own loop has trained "
            f"it, call gm.choose_subset({str(path)!r}, model=model, predict=predict) in Python"
        )
    prepared = prepare(folder.recipe())
    return _Trained(prepared, folder.worker_parameters(), folder.averaged_model())


def _trained_briefly(path: Path, rounds: int | None, changes: list[str]) -> _Trained:
    from gossamer.lab.experiments.single import (
        check_simulated,
        device_note,
        simulate_prepared,
        stopping_on_signals,
    )
    from gossamer.recipe.loading import load_recipe
    from gossamer.recipe.validation import prepare
    from gossamer.report.progress import Display

    if rounds is not None:
        changes = [*changes, f"train.rounds={rounds}"]
    recipe = load_recipe(path, changes)
    check_simulated(recipe, "`launch`, and give the folder of its run")
    prepared = prepare(recipe)
    if prepared.recipe.run.numerics == "none":
        raise ConfigError('sensitivity measures predictions: run.numerics must be "real"')
    with Display(1) as display, stopping_on_signals() as stop:
        progress = display.run(prepared.recipe.method.name, device_note(prepared.recipe))
        result = simulate_prepared(prepared, listener=progress, stop=stop)
        display.finish(progress)
    return _Trained(prepared, result.parameters, result.averaged)


def _print_ranking(result: SensitivityResult, fragment: str) -> None:
    from gossamer.report.tables import plain_table, stdout_console

    rows = [
        (
            row.block.name,
            f"{row.block.numel:,}",
            f"{row.block.share:.1%}",
            f"{row.js_block_averaged:.4f}",
            f"{row.drop:+.4f}",
            f"{row.drop_per_parameter * 1e6:+.4f}",
        )
        for row in result.by_drop()
    ]
    headings = ("block", "parameters", "share", "JS if averaged", "drop", "drop per million")
    console = stdout_console()
    title = f"mean pairwise JS distance {result.baseline_js:.4f}"
    console.print(plain_table(title, headings, rows))
    console.print(fragment)
