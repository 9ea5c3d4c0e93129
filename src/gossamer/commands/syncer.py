"""`gossamer syncer`: a server that merges the workers' results, for methods that need one."""

from __future__ import annotations

from typing import Annotated

import typer

from gossamer.commands.options import JsonOption, OptionalRecipeArgument, SetOption
from gossamer.commands.processes import (
    AdvertiseOption,
    CertsOption,
    DataPortOption,
    JoinOption,
    ListenOption,
    ProxyOption,
    RateOption,
    TiedOption,
    connection_of,
    event_sink,
    prepare_process,
    require_cluster_extra,
    run_process,
    set_up_process,
    user_loops_of,
)
from gossamer.errors import ConfigError

OutOption = Annotated[
    str,
    typer.Option(
        metavar="DIR|URL",
        help="Folder for its checkpoints; {run} stands for the run's id. With a URL, such as "
        "s3://bucket/run, they are also copied there.",
    ),
]


def syncer(
    recipe: OptionalRecipeArgument = None,
    *,
    method: Annotated[
        str | None,
        typer.Option(
            metavar="NAME[:KEY=VALUE,...]",
            help="Without a RECIPE: the method of programs that call `gossamer.join`.",
        ),
    ] = None,
    workers: Annotated[int | None, typer.Option(help="With --method: number of workers.")] = None,
    rounds: Annotated[int | None, typer.Option(help="With --method: number of rounds.")] = None,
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
    data_port: DataPortOption = None,
    proxy: ProxyOption = None,
    rate: RateOption = None,
    out: OutOption = "runs/cluster-{run}",
    changes: SetOption = None,
    json: JsonOption = False,
    tied: TiedOption = False,
) -> None:
    """Start a syncer, which merges the results of the workers, for methods that need one.

    An example is decoupled_diloco. The syncer saves each result before it sends it. If it fails,
    the workers continue. Start it again with the same folder.

    Without a RECIPE, give it the coordinator's --method, --workers, --rounds and --set. It then
    gets the model's layout and first values from a worker.

    Examples:

        gossamer syncer my.toml --join 10.0.0.1:7700 --certs certs --listen 10.0.0.9:7701

        gossamer syncer --method decoupled_diloco --workers 2 --rounds 20 --join 127.0.0.1:7700
    """
    require_cluster_extra()
    from gossamer.cluster.storage.remote import Home

    folder = Home.of(out).folder
    if recipe is None:
        set_up_process(folder)
        loaded, _ = user_loops_of(method, workers, rounds, changes or [])
    elif (method, workers, rounds) != (None, None, None):
        raise ConfigError("--method, --workers and --rounds are for runs without a RECIPE")
    else:
        loaded = prepare_process(recipe, changes or [], out=folder)
    from gossamer.cluster.process.syncer import SyncerProcess
    from gossamer.cluster.process.user_syncer import UserSyncerJob, UserSyncerProcess
    from gossamer.deployment import job_of, settings_of

    index, link = connection_of(
        loaded,
        "syncer",
        index,
        join=join,
        certs=certs,
        listen=listen,
        advertise=advertise,
        data_port=data_port,
        proxy=proxy,
        rate=rate,
    )
    events = event_sink(tied=tied)
    process: SyncerProcess
    if recipe is None:
        job = UserSyncerJob(loaded.method, loaded.train, settings_of(loaded))
        process = UserSyncerProcess(job, link, folder=out, index=index or 0, events=events)
    else:
        process = SyncerProcess(job_of(loaded), link, folder=out, index=index or 0, events=events)
    run_process(process, link.coordinator, tied=tied, json=json)
