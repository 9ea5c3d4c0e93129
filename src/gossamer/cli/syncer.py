"""`gossamer syncer`: a server that merges the workers' results, for methods that need one."""

from __future__ import annotations

import asyncio
import threading
from json import dumps
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.options import JsonOption, OptionalRecipeArgument, SetOption
from gossamer.cli.processes import (
    AdvertiseOption,
    CertsOption,
    DataPortOption,
    JoinOption,
    ListenOption,
    NameOption,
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
    wait_for_launcher,
)
from gossamer.cluster.outcome import is_supervised
from gossamer.cluster.site_name import give_name
from gossamer.core.process.gc_tuning import large_imports
from gossamer.core.process.signals import signals_call
from gossamer.errors import ConfigError, Interrupted

if TYPE_CHECKING:
    from gossamer.cluster.net.channels import ProcessLink
    from gossamer.cluster.process.syncers.user_syncer import UserSyncerJob
    from gossamer.recipe.loading import Recipe
    from gossamer.runtime.membership.protocol import RunSettings

_CONNECTION_KEYS = ("cluster.coordinator", "cluster.certificates")

WorkersOption = Annotated[
    int | None, typer.Option(help="Number of workers; default: the coordinator's.")
]
RoundsOption = Annotated[
    int | None, typer.Option(help="Number of rounds; default: the coordinator's.")
]
IndexOption = Annotated[
    int | None,
    typer.Option(
        metavar="I", help="Index of this syncer, from 0; default: that of its certificate, or 0."
    ),
]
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
            help="Without a RECIPE: a method of your own; default: the coordinator's.",
        ),
    ] = None,
    workers: WorkersOption = None,
    rounds: RoundsOption = None,
    join: JoinOption = None,
    index: IndexOption = None,
    name: NameOption = None,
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

    An example is decoupled_diloco. The syncer saves checkpoints as often as the workers do. If it
    fails, the workers continue. Start it again with the same folder.

    Without a RECIPE, it gets the settings from the coordinator, and the model from a worker. If you
    give all of --method, --workers and --rounds, it fetches no settings, so repeat the
    coordinator's --set options too.

    Examples:

        gossamer syncer my.toml --join 10.0.0.1:7700 --certs certs --listen 10.0.0.9:7701

        gossamer syncer --join 127.0.0.1:7700
    """
    require_cluster_extra()
    with large_imports():
        from gossamer.cluster.bucket.home import Home
        from gossamer.cluster.process.syncers.syncer import SyncerProcess
        from gossamer.cluster.process.syncers.user_syncer import UserSyncerJob, UserSyncerProcess
        from gossamer.deployment import job_of, settings_of

    give_name(name)
    folder = Home.of(out).folder
    if recipe is None:
        set_up_process(folder)
        loaded = _given_recipe(method, workers, rounds, changes or [])
    elif (method, workers, rounds) != (None, None, None):
        raise ConfigError("--method, --workers and --rounds are for runs without a RECIPE")
    else:
        loaded = prepare_process(recipe, changes or [], out=folder)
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
    process: SyncerProcess
    if recipe is None:
        job = UserSyncerJob(loaded.method, loaded.train, settings_of(loaded))
        if None in (method, workers, rounds):
            run = asyncio.run(_wait_for_settings(link, tied=tied))
            job = _job_of_run(run, method, workers, rounds, changes or [])
        events = event_sink(job, tied=tied)
        process = UserSyncerProcess(job, link, folder=out, index=index or 0, events=events)
    else:
        work = job_of(loaded)
        events = event_sink(work, tied=tied)
        process = SyncerProcess(work, link, folder=out, index=index or 0, events=events)
    run_process(process, link.coordinator, tied=tied, json=json)


def _given_recipe(
    method: str | None, workers: int | None, rounds: int | None, changes: list[str]
) -> Recipe:
    """Return the recipe of the options; if they are incomplete, one that only serves to connect."""
    if None not in (method, workers, rounds):
        return user_loops_of(method, workers, rounds, changes)[0]
    own = [change for change in changes if change.partition("=")[0].strip() in _CONNECTION_KEYS]
    return user_loops_of("diloco", 1, 1, own)[0]


async def _wait_for_settings(link: ProcessLink, *, tied: bool) -> RunSettings:
    """Return the coordinator's settings. Raises `Interrupted` on a signal or its launcher's end."""
    from gossamer.cluster.coordinator.agreements.run_settings import fetch_settings

    task = asyncio.create_task(fetch_settings(link.coordinator, link.credentials, link.proxy))
    is_stopped = asyncio.Event()

    def stop() -> None:
        is_stopped.set()
        task.cancel()

    if tied:
        threading.Thread(
            target=wait_for_launcher, args=(task.get_loop(), stop), daemon=True
        ).start()
    with signals_call(stop, aborts=not is_supervised()):
        await asyncio.wait([task])
    await asyncio.sleep(0)  # for a signal that has come together with the settings
    if is_stopped.is_set():
        raise Interrupted(f"stopped while waiting for the coordinator at {link.coordinator}")
    return task.result()


def _job_of_run(
    run: RunSettings,
    method: str | None,
    workers: int | None,
    rounds: int | None,
    changes: list[str],
) -> UserSyncerJob:
    """Return the run's job, with the options that were given, which the coordinator compares."""
    from gossamer.cluster.coordinator.agreements.run_settings import method_of
    from gossamer.cluster.process.syncers.user_syncer import UserSyncerJob
    from gossamer.deployment import settings_of

    if run.has_recipe:
        raise ConfigError("the coordinator's run trains a recipe; give this syncer the same RECIPE")
    built_in = None
    if method is None:
        built_in = method_of(run, option="--method FILE.py:Class")
        method = built_in.name
    shared = {
        "seed": run.seed,
        "train.batch_sizes": run.batch_sizes,
        "train.global_batch": run.global_batch,
        "train.data_weights": run.data_weights,
        "train.tokens": run.tokens,
        "network.deadline": run.deadline_s,
        "network.keepalive": run.keepalive_s,
        "faults.rejoin_moments": run.rejoin_moments,
    }
    taken = [f"{key}={dumps(value)}" for key, value in shared.items() if value is not None]
    recipe, _ = user_loops_of(
        method,
        run.workers if workers is None else workers,
        (run.rounds or None) if rounds is None else rounds,
        [*taken, *changes],
    )
    return UserSyncerJob(
        built_in or recipe.method, recipe.train, settings_of(recipe), takes_rounds=rounds is None
    )
