"""`gossamer prepare`: write the files with which the coordinator and each site start."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.options import (
    JsonOption,
    OptionalRecipeArgument,
    RunRoundsOption,
    SetOption,
    print_json,
)
from gossamer.cli.processes import ProgramMethodOption, require_cluster_extra
from gossamer.core.files.atomic import refuse_url
from gossamer.core.shell import gossamer_command, print_note
from gossamer.errors import ConfigError

if TYPE_CHECKING:
    from gossamer.launch.sites.preparation import Preparation

RevokeOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="SITE",
        help="Revoke the earlier files of the site with this index, or of this name, such as "
        "site.json, and write a new one. Repeatable.",
    ),
]
WorkersOption = Annotated[
    str | None,
    typer.Option(
        metavar="N|MIN:MAX",
        help="Number of sites, each with its own file. With MIN:MAX all machines share one "
        "site.json: the run begins with MIN and grows to MAX, and further ones wait as spares.",
    ),
]
BucketOption = Annotated[
    str | None,
    typer.Option(
        metavar="URL",
        help="Where all machines keep the run's state, such as s3://bucket/run, so that each can "
        "be replaced. They need its keys in their environment.",
    ),
]
SpreadOption = Annotated[
    bool,
    typer.Option(
        "--spread-syncers",
        help="Run a syncer at each site, for its part of the model, and none beside the "
        "coordinator. Without it, the default method spreads them from three site files on.",
    ),
]


def prepare(
    recipe: OptionalRecipeArgument = None,
    *,
    out: Annotated[Path, typer.Option(metavar="DIR", help="Folder for the files.")],
    coordinator: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Address at which all sites reach the coordinator."),
    ] = None,
    method: ProgramMethodOption = None,
    workers: WorkersOption = None,
    rounds: RunRoundsOption = None,
    add_site: Annotated[
        bool, typer.Option("--add-site", help="Write the file of one more site.")
    ] = False,
    new_run: Annotated[
        bool, typer.Option("--new-run", help="Allow any setting, for `gossamer start --new-run`.")
    ] = False,
    spread_syncers: SpreadOption = False,
    bucket: BucketOption = None,
    relay: Annotated[
        bool, typer.Option("--relay", help="Also write relay.json, for `gossamer relay`.")
    ] = False,
    revoke: RevokeOption = None,
    changes: SetOption = None,
    json: JsonOption = False,
) -> None:
    """Prepare a run between machines: write one file for the coordinator, and one for each site.

    A file has the address, the site's index and its keys; `gossamer start` takes it. Keep DIR/certs
    private. With the same --out again, this changes the options that you give, keeps the others,
    and renews certificates that expire within a month.

    Examples:

        gossamer prepare my.toml --coordinator 10.0.0.1:7700 --out my-run

        gossamer prepare --workers 2:8 --coordinator a.org:443 --out ab

        gossamer prepare --out my-run --add-site
    """
    require_cluster_extra()
    refuse_url(out)
    from gossamer.launch.sites.preparation import prepare_run

    named = {"recipe": recipe, "method": method, "rounds": rounds, **_sizes(workers)}
    given = {key: value for key, value in named.items() if value is not None}
    done = prepare_run(
        out,
        given,
        changes or [],
        coordinator=coordinator,
        adds_site=add_site,
        revoked=revoke or [],
        bucket=bucket,
        has_relay=relay,
        spreads_syncers=spread_syncers,
        is_for_new_run=new_run,
    )
    if json:
        files = [f"{file.name}.json" for file in done.written]
        print_json({"folder": str(out), "files": files, "needs_stop": done.needs_stop})
    elif not done.written:
        print_note(f"the files in {out} are up to date")
    else:
        only_adds = add_site and not (given or changes or coordinator or revoke or bucket or relay)
        _print_steps(out, done, only_adds=only_adds, revokes=bool(revoke), new_run=new_run)


def _sizes(workers: str | None) -> dict[str, int]:
    """Return the settings in the option --workers. Raises `ConfigError`."""
    if workers is None:
        return {}
    with suppress(ValueError):
        sizes = [int(part) for part in str(workers).split(":", 1)]
        if 1 <= sizes[0] <= sizes[-1]:
            return dict(zip(("workers", "max_workers"), sizes, strict=False))
    raise ConfigError(f"--workers {workers}: give a number from 1, or a range such as 2:8")


def _print_steps(
    out: Path, done: Preparation, *, only_adds: bool, revokes: bool, new_run: bool
) -> None:
    """Print where the written files go, and what a run that is under way needs."""
    files = done.written
    copy = f"Copy each of these files from {out} to its machine, and run there:"
    if done.needs_stop:
        copy = (
            f"A run that is under way saves and restarts with these settings by itself, once its "
            f"coordinator has the new {out / 'coordinator.json'}; its sites keep their files.\n"
            f"For machines that do not run yet, {copy.replace('Copy', 'copy', 1)}"
        )
    elif only_adds:
        files = [file for file in files if file.worker is not None]
        copy = f"The run need not stop. {copy}"
    elif revokes:
        copy = f"A running coordinator needs only its new file, in place of the old one. {copy}"
    elif not (done.is_new or new_run):
        copy = f"Running processes take the changes when they are started again. {copy}"
    typer.echo(copy)
    recipe = done.settings.recipe
    work = ["--", "python", "train.py"] if recipe is None else [Path(recipe).name]
    for file in files:
        words = work if file.worker is not None else ["--new-run"] if new_run else []
        command = gossamer_command("start", f"{file.name}.json", *words)
        if file.is_relay:
            command = gossamer_command("relay", "relay.json", "--listen", "HOST:PORT")
        typer.echo(f"    {command}" + "    # on each machine" * bool(file.places))
    if recipe is None and (sites := [file for file in files if file.worker is not None]):
        attached = gossamer_command("start", f"{sites[0].name}.json", "--attach", *work)
        typer.echo(f"For an unedited Hugging Face Trainer script, add --attach: {attached}")
    if done.is_new:
        print_note(
            f"Keep the files secret: each has a key to the run. Do not copy {out / 'certs'}."
        )
