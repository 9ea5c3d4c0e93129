"""`gossamer syncer`: a server that merges the workers' results, for methods that need one."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from gossamer.commands.options import JsonOption, RecipeArgument, SetOption
from gossamer.commands.processes import (
    AdvertiseOption,
    CertsOption,
    JoinOption,
    ListenOption,
    RateOption,
    TiedOption,
    connection_of,
    event_sink,
    prepare_process,
    run_process,
)


def syncer(
    recipe: RecipeArgument,
    *,
    join: JoinOption = None,
    index: Annotated[
        int | None,
        typer.Option(
            metavar="I",
            help="Index of this syncer, from 0; default: that of its certificate, or 0.",
        ),
    ] = None,
    certs: CertsOption = None,
    listen: ListenOption = None,
    advertise: AdvertiseOption = None,
    rate: RateOption = None,
    out: Annotated[
        Path,
        typer.Option(
            metavar="DIR", help="Folder for its checkpoints; {run} stands for the run's id."
        ),
    ] = Path("runs/cluster-{run}"),
    changes: SetOption = None,
    json: JsonOption = False,
    tied: TiedOption = False,
) -> None:
    """Start a syncer, which merges the results of the workers, for methods that need one.

    An example is decoupled_diloco. The syncer saves each result before it sends it. If it fails,
    the workers continue. Start it again with the same folder.

    Examples:

        gossamer syncer my.toml --join 10.0.0.1:7700 --certs certs --listen 10.0.0.9:7701
    """
    loaded = prepare_process(recipe, changes or [], out=out)
    from gossamer.cluster.process.syncer import SyncerProcess
    from gossamer.deployment import job_of

    index, link = connection_of(
        loaded,
        "syncer",
        index,
        join=join,
        certs=certs,
        listen=listen,
        advertise=advertise,
        rate=rate,
    )
    process = SyncerProcess(
        job_of(loaded), link, folder=out, index=index or 0, events=event_sink(tied=tied)
    )
    run_process(process, link.coordinator, tied=tied, json=json)
