"""`gossamer start`: run a site, or the coordinator, from the file of `gossamer prepare`."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.ending import note_results
from gossamer.cli.help import PROGRAM
from gossamer.cli.options import (
    AttachOption,
    JsonOption,
    OptionalRecipeArgument,
    SetOption,
    VerboseOption,
    print_json,
)
from gossamer.cli.processes import (
    AdvertiseOption,
    DataPortOption,
    MetricsOption,
    NameOption,
    ProxyOption,
    RateOption,
    TakeOverOption,
    log_with_times,
    require_cluster_extra,
)
from gossamer.cluster.outcome import FAILED_ENDS, Outcome, is_launched
from gossamer.cluster.site_name import give_name
from gossamer.core.files.run_files import DELIVERED, SUMMARY
from gossamer.core.process.gc_tuning import large_imports
from gossamer.core.shell import gossamer_command, print_note

if TYPE_CHECKING:
    from gossamer.launch.sites.site_programs import SitePrograms

FileArgument = Annotated[
    Path, typer.Argument(metavar="FILE", help="A site.json, site-N.json or coordinator.json.")
]
OutOption = Annotated[
    str | None,
    typer.Option(
        metavar="DIR|URL",
        help="Folder for checkpoints, logs and results; default: the run's name in runs/. With a "
        "URL, such as s3://bucket/run, checkpoints and results are also copied there.",
    ),
]
CoordinatorOption = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", help="Address of the coordinator, in place of the file's."),
]
ListenOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Address at which the worker or the coordinator listens; default: all interfaces, "
        "and for a worker any free port.",
    ),
]
SyncerPortOption = Annotated[
    int | None,
    typer.Option(
        metavar="PORT",
        min=1,
        max=65534,
        help="First of the two consecutive ports that each syncer here takes; default: free ones.",
    ),
]
OnlySyncerOption = Annotated[
    bool,
    typer.Option(
        "--only-syncer",
        help="Start a site's syncer without its worker, on any machine, if that site has left a "
        "run whose spread syncers do not take over from each other.",
    ),
]
NodeRankOption = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=0,
        help="This node's rank, if each node of a site runs this command, with a shared --out. "
        "Only node 0 starts the site's syncer.",
    ),
]
RestartsOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=0,
        help="How many times in a row a process that dies is restarted; default: cluster.restarts.",
    ),
]
NewRunOption = Annotated[
    bool,
    typer.Option(
        "--new-run",
        help="At the coordinator: begin another run with the same files. The sites follow, and "
        "the earlier run's folders stay as they are.",
    ),
]
ResumeOption = Annotated[
    bool,
    typer.Option(
        "--resume",
        help="At a site: continue the run although its program or arguments were changed.",
    ),
]
OwnCodeOption = Annotated[
    bool,
    typer.Option(
        "--own-code", help="At a site: its Python files differ from the other sites' on purpose."
    ),
]


def start(
    ctx: typer.Context,
    file: FileArgument,
    recipe: OptionalRecipeArgument = None,
    *,
    new_run: NewRunOption = False,
    resume: ResumeOption = False,
    own_code: OwnCodeOption = False,
    name: NameOption = None,
    out: OutOption = None,
    coordinator: CoordinatorOption = None,
    listen: ListenOption = None,
    advertise: AdvertiseOption = None,
    data_port: DataPortOption = None,
    syncer_port: SyncerPortOption = None,
    only_syncer: OnlySyncerOption = False,
    proxy: ProxyOption = None,
    rate: RateOption = None,
    metrics: MetricsOption = None,
    node_rank: NodeRankOption = 0,
    attach: AttachOption = False,
    restarts: RestartsOption = None,
    take_over: TakeOverOption = None,
    changes: SetOption = None,
    json: JsonOption = False,
    verbose: VerboseOption = False,
) -> None:
    """Start a site, or the coordinator, from the file that `gossamer prepare` has written.

    A site takes the run's recipe, or after `--` a program that calls `gm.join`. Syncers that belong
    here are started too, and processes that fail are restarted. This command stays up through a
    rollback or a change of settings. After a stop, the same command resumes the run.

    Examples:

        gossamer start coordinator.json

        gossamer start coordinator.json --new-run

        gossamer start site-0.json my.toml

        gossamer start site-1.json -- torchrun --standalone --nproc-per-node 8 train.py

        gossamer start site-0.json --attach -- trl sft --config my.yaml
    """
    log_with_times()
    require_cluster_extra()
    with large_imports():
        from gossamer.launch.sites.site_programs import SiteOptions
        from gossamer.launch.sites.start import start_site

    give_name(name)
    options = SiteOptions(
        recipe=recipe,
        words=ctx.meta[PROGRAM],
        changes=tuple(changes or ()),
        out=out,
        coordinator=coordinator,
        listen=listen,
        advertise=advertise,
        data_port=data_port,
        syncer_port=syncer_port,
        proxy=proxy,
        rate=rate,
        metrics=metrics,
        node_rank=node_rank,
        restarts=restarts,
        attach=attach,
        take_over=take_over,
        only_syncer=only_syncer,
        verbose=verbose,
        new_run=new_run,
        resume=resume,
        own_code=own_code,
    )
    with redirect_stdout(sys.stderr if json else sys.stdout):
        site, outcome = start_site(file, options)
    _conclude(file, site, outcome, json=json)


def _conclude(file: Path, site: SitePrograms, outcome: Outcome, *, json: bool) -> None:
    """Write a coordinator's results, and tell of the run's end; raise the error of a failed one."""
    results = None
    if site.file.worker is None and not is_launched():  # else its launcher writes them
        from gossamer.launch.sites.coordinator_results import write_beside_coordinator

        results = write_beside_coordinator(site, outcome)
    if outcome.ending in FAILED_ENDS:
        raise outcome.error()
    if json:
        print_json({"run": site.name, "folder": str(site.folder), "outcome": outcome.ending})
    if results is not None:
        note_results(results)
    has_model = results is not None and results.model is not None
    if not is_launched() and not has_model:
        _print_end(file, site, outcome)


def _print_end(file: Path, site: SitePrograms, outcome: Outcome) -> None:
    if outcome.ending == "late":
        print_note(outcome.message)
    elif site.options.only_syncer:
        print_note("the run has finished; its model is at the other sites")
    elif site.file.worker is None:
        has_model = site.file.bucket or any(site.folder.glob(f"{DELIVERED}/*/{SUMMARY}"))
        export = f"write the run's model with: {gossamer_command('export', file)}"
        print_note(export if has_model else "the run's model is at the sites")
    else:
        export = _export_command(site.folder)
        print_note(f"{site.file.name} has finished; write its model with: {export}")


def _export_command(folder: Path) -> str:
    """Return the command that exports a run's model, beside any earlier exports."""
    if not (folder / "export").exists():
        return gossamer_command("export", folder)
    out = next(path for n in count(2) if not (path := folder / f"export-{n}").exists())
    return gossamer_command("export", folder, "--out", out)
