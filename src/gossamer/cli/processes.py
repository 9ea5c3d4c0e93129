"""`gossamer coordinator` and `gossamer worker`: the processes of a cluster run, one by one."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import os
import socket
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli.ending import note_verdict
from gossamer.cli.options import (
    JsonOption,
    OptionalRecipeArgument,
    RecipeArgument,
    SetOption,
    print_json,
)
from gossamer.cluster.outcome import (
    RESTARTS,
    Outcome,
    is_launched,
    is_supervised,
    report_outcome,
)
from gossamer.cluster.site_name import give_name
from gossamer.core.debug_log import PrintableFormatter
from gossamer.core.files.atomic import refuse_url
from gossamer.core.files.run_files import SUMMARY
from gossamer.core.process.gc_tuning import large_imports
from gossamer.core.process.signals import grace_period_s, signals_call
from gossamer.core.shell import gossamer_command, needs_extra, print_note, printable
from gossamer.errors import (
    ConfigError,
    CoordinatorReplaced,
    Interrupted,
    NoState,
    Restarting,
    RunFailed,
    TooLate,
)
from gossamer.launch.program_recipe import of_user_loops, program_settings
from gossamer.notices import NoticeRecord, hides_details, notify, show_detail
from gossamer.recipe.runtime_support import of_the_coordinator, unlaunched, unmeasured, unplayed
from gossamer.report.event_lines import event_line, is_routine, job_line

if TYPE_CHECKING:
    from gossamer.cluster.job import Work
    from gossamer.cluster.net.channels import ProcessLink
    from gossamer.cluster.process.base import Events, Process
    from gossamer.cluster.settings import CoordinatorSettings
    from gossamer.recipe.loading import Recipe
    from gossamer.runtime.membership.protocol import Status
    from gossamer.runtime.message_base import Role

LOG_TIME = "%Y-%m-%d %H:%M:%S"
# Events that come all the time. The progress lines and `gossamer status` have their figures.
PERIODIC = ("boundary", "merged", "rates", "held_out", "disagreement")

CertsOption = Annotated[
    Path | None,
    typer.Option(
        "--certs",
        metavar="DIR",
        help="Folder with this process's certificate (see `gossamer certs`); needed for "
        "connections to other machines.",
    ),
]

JoinOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Address of the coordinator; default: cluster.coordinator, or 127.0.0.1:7700.",
    ),
]

ListenOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT", help="Address at which this process listens; port 0: any free one."
    ),
]

AdvertiseOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Address at which the other processes reach this one, if it is not that of --listen.",
    ),
]

DataPortOption = Annotated[
    int | None,
    typer.Option(
        metavar="PORT",
        help="Port for large payloads; default: any free one. Give the port of --listen to use a "
        "single port for all traffic.",
    ),
]

NameOption = Annotated[
    str | None,
    typer.Option(
        "--name",
        metavar="NAME",
        help="Name of this site in `status`, `drain` and messages; default: the host name.",
    ),
]
ProxyOption = Annotated[
    str | None,
    typer.Option(
        metavar="URL",
        help="HTTP proxy for addresses that this machine cannot reach directly: http://HOST:PORT, "
        "or http://USER@HOST:PORT with the password in GOSSAMER_PROXY_PASSWORD.",
    ),
]

MetricsOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Serve Prometheus metrics at this address, without authentication; default: off.",
    ),
]

TiedOption = Annotated[bool, typer.Option("--tied", hidden=True)]

RateOption = Annotated[
    str | None,
    typer.Option(
        metavar="RATE",
        help="Upload bandwidth of this machine, such as 100Mbit/s. On a slow link, "
        "messages to several workers then get equal shares of it.",
    ),
]


RoundsOption = Annotated[
    int | None,
    typer.Option(help="Without a RECIPE: number of rounds; default: the program's length."),
]

BucketOption = Annotated[
    str | None,
    typer.Option(
        metavar="URL",
        help="The URL that the workers have as --out. The store is copied there too, so that "
        "another machine can continue the run.",
    ),
]

TakeOverOption = Annotated[
    str | None,
    typer.Option(
        metavar="OWNER",
        help="Continue the bucket's run with new keys. A coordinator that is refused names OWNER.",
    ),
]

BeginAgainOption = Annotated[
    bool,
    typer.Option(
        "--begin-again",
        help="Begin a new run from round 0, even if --store has another. Leave it out "
        "when you restart the coordinator.",
    ),
]

StoreOption = Annotated[
    Path,
    typer.Option(
        metavar="FILE",
        help="File with the state of the run, from which a restarted coordinator continues.",
    ),
]

ProgramMethodOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME[:KEY=VALUE,...]",
        help="Without a RECIPE: the method of your program; default: the preset `recommended`.",
    ),
]


def coordinator(
    recipe: OptionalRecipeArgument = None,
    *,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Address at which it listens; default: cluster.coordinator, or 127.0.0.1:7700.",
        ),
    ] = None,
    certs: CertsOption = None,
    store: StoreOption = Path("coordinator.sqlite"),
    method: ProgramMethodOption = None,
    workers: Annotated[int | None, typer.Option(help="Without a RECIPE: number of sites.")] = None,
    rounds: RoundsOption = None,
    begin_again: BeginAgainOption = False,
    bucket: BucketOption = None,
    take_over: TakeOverOption = None,
    metrics: MetricsOption = None,
    changes: SetOption = None,
    json: JsonOption = False,
    prepared: Annotated[str | None, typer.Option(hidden=True)] = None,
) -> None:
    """Start the coordinator of a run between machines, which keeps the list of the workers.

    It also decides from which worker a new one copies its state. It relays traffic, which it cannot
    read, between sites that accept no inbound connections. If it fails, the workers continue. Start
    it again at the same address and with the same --store.

    Examples:

        gossamer coordinator cluster --listen 10.0.0.1:7700 --certs certs

        gossamer coordinator --workers 2

        gossamer coordinator cluster --begin-again
    """
    log_with_times()
    require_cluster_extra()
    with large_imports():
        from gossamer.cluster.coordinator.monitoring.metrics_server import check_metrics_address
        from gossamer.cluster.net.sockets import allow_many_sockets
        from gossamer.deployment import coordinator_of
        from gossamer.runtime.membership.protocol import PreparedRun

    check_metrics_address(metrics)
    allow_many_sockets()
    if bucket is not None:
        _fetch_own_store(bucket, store, certs or _certificates_in(recipe, changes or []), take_over)
    elif take_over is not None:
        raise ConfigError(
            "--take-over continues a run from its bucket, and no bucket is given; pass the URL as "
            "--bucket (to `gossamer start` as --out), or leave out --take-over"
        )
    loaded, configuration = _coordinated(
        recipe, method, workers, rounds, changes or [], store=None if begin_again else store
    )
    settings = coordinator_of(
        loaded, configuration, store=store, listen=listen, begin_again=begin_again
    ).model_copy(update={"prepared": prepared and PreparedRun.model_validate_json(prepared)})
    settings = settings.model_copy(update={"bucket": bucket, "take_over": take_over})

    has_run_folder = is_supervised() and not is_launched()

    def on_start(address: str) -> None:
        if has_run_folder:
            (store.parent / SUMMARY).unlink(missing_ok=True)
        if not is_launched():
            print_note(f"coordinator at {address}")
        if recipe is not None and not is_supervised():
            print_note(f"a worker joins with: {_worker_command(recipe, address, changes, certs)}")
        if settings.note:
            print_note(settings.note)

    serving = _serving(settings, loaded, certs, has_task=recipe is not None)
    status = asyncio.run(_until_signal(partial(serving, metrics=metrics, on_start=on_start)))
    if json:
        print_json(status.model_dump(mode="json"))
    _report_end(status, store, begin_again=begin_again)


def _certificates_in(recipe: Path | None, changes: list[str]) -> str | None:
    """Return `cluster.certificates`, before the store is there on which other settings depend."""
    from gossamer.recipe.loading import load_recipe

    if recipe is not None:
        return load_recipe(recipe, [*changes, "run.world=cluster"]).cluster.certificates
    own = [change for change in changes if change.strip().startswith("cluster.certificates")]
    return user_loops_of("diloco", 1, None, own)[0].cluster.certificates


def _fetch_own_store(
    url: str, store: Path, certs: Path | str | None, take_over: str | None
) -> None:
    from gossamer.cluster.bucket.owner import Claim
    from gossamer.cluster.coordinator.bucket import fetch_store
    from gossamer.deployment import credentials_of

    fetch_store(url, store, Claim(credentials_of(certs, "coordinator"), take_over))


def _serving(
    settings: CoordinatorSettings, recipe: Recipe, certs: Path | None, *, has_task: bool
) -> Callable[..., Awaitable[Status]]:
    """Return `serve` with a run's certificate, its printing, and its collector of models."""
    from gossamer.cluster.coordinator.collector import ModelCollector
    from gossamer.cluster.coordinator.server import serve
    from gossamer.cluster.net.certs import describe_peer
    from gossamer.cluster.progress_lines import print_progress
    from gossamer.deployment import credentials_of
    from gossamer.recipe.loading import recipe_tables

    credentials = credentials_of(certs or recipe.cluster.certificates, "coordinator")
    name = partial(describe_peer, num_workers=settings.workers, num_syncers=settings.syncers)
    syncers = range(settings.workers, settings.workers + settings.syncers)
    moves_fragments = recipe.method.moves_fragments
    listener = partial(_print_coordinator_event, name, syncers, moves_fragments=moves_fragments)
    models = None
    if credentials is not None and is_supervised():
        run, tables = settings.store.parent, recipe_tables(recipe) if has_task else None
        models = ModelCollector(run, tables, collects=recipe.cluster.deliver_model)
    serving = partial(serve, settings, credentials=credentials, listener=listener, models=models)
    return partial(serving, show_progress=print_progress)


async def _until_signal(serving: Callable[..., Awaitable[Status]]) -> Status:
    """Serve until the run ends or a signal comes, and tell `gossamer start` of the former."""
    stop = asyncio.Event()
    with signals_call(stop.set, aborts=not is_supervised(), terminate=stop.set):
        try:
            status = await serving(stop=stop, awaits_leaving=True)
        except (CoordinatorReplaced, NoState) as error:  # the exit code tells of any other refusal
            report_outcome(*Outcome.of(error))
            raise
    if status.prepared is not None and status.prepared.stop == "restart":
        report_outcome("stopped", RESTARTS, "restart")
        raise Restarting(RESTARTS)
    if status.phase == "ended":
        report_outcome(*_outcome_of(status))
    elif not stop.is_set():
        report_outcome("stopped")
    return status


def _outcome_of(status: Status) -> Outcome:
    """Return the outcome of a run that has ended."""
    if not status.failure:
        return Outcome("finished")
    return Outcome("undelivered" if status.is_undelivered else "spoilt", status.failure)


def _report_end(status: Status, store: Path, *, begin_again: bool) -> None:
    """Print how a coordinator's run ended. Raises `Interrupted` or `RunFailed` unless well."""
    from gossamer.runtime.membership.records import ALIVE

    if not is_launched():  # its launcher does
        note_verdict(status)
    if status.phase != "ended":
        if alive := [w.worker for w in status.workers if w.role == "worker" and w.phase in ALIVE]:
            print_note(
                f"worker {', '.join(map(str, alive))} may still be training, as only the "
                "coordinator has stopped; end the workers too before you change settings"
            )
        but = " without --begin-again" if begin_again else ""
        advice = "" if is_launched() else f"; the same command{but} continues the run from {store}"
        raise Interrupted(f"stopped{advice}")
    if status.failure:
        raise _outcome_of(status).error()
    if is_launched():
        return
    new = "--new-run" if is_supervised() else "another --store, or --begin-again"
    print_note(
        f"the run has finished after {status.num_rounds} rounds; to train on, raise its length "
        f"where you set it (the rounds, or the program's loop), and start everything again; a new "
        f"run needs {new}"
    )


def _coordinated(
    recipe: Path | None,
    method: str | None,
    workers: int | None,
    rounds: int | None,
    changes: list[str],
    *,
    store: Path | None = None,
) -> tuple[Recipe, dict[str, Any]]:
    """Return the settings and the configuration of a recipe's run, or of users' loops."""
    from gossamer.deployment import job_of, stored_configuration
    from gossamer.launch.program_method import method_to_store, stored_method

    if recipe is None:
        if method is None and store is not None:
            method = stored_method(stored_configuration(store))
        if workers is not None:
            method, changes = method_to_store(method, changes)
        checked = user_loops_of(method, workers, rounds, changes)
        notify("default_method", f"method: {method}", severity="detail")
        return checked
    if method is not None or workers is not None or rounds is not None:
        raise ConfigError("--method, --workers and --rounds are for runs without a RECIPE")
    loaded = load_cluster_recipe(recipe, changes)
    restarts = None if is_supervised() else unlaunched(loaded)
    for note in filter(None, (unmeasured(loaded), restarts, unplayed(loaded))):
        notify("setting_unused", note, severity="info")
    return loaded, job_of(loaded).configuration


def _print_coordinator_event(
    name: Callable[[int], str],
    syncers: range,
    kind: str,
    fields: dict[str, Any],
    *,
    moves_fragments: bool,
) -> None:
    """Print an event of a coordinator."""
    if fields.get("start") != "wait":  # which says only that nothing is decided yet
        is_of_syncer = fields.get("worker") in syncers
        news = job_line(kind, fields, name, is_of_syncer=is_of_syncer)
        if is_of_syncer and moves_fragments and kind in ("lost", "retired"):
            news = None  # its site has a line, and a notice says who takes over
        print_event(kind, fields, name=name, news=news)


def _worker_command(
    recipe: Path, address: str, changes: list[str] | None, certs: Path | None
) -> str:
    """Return the command that a worker joins with."""
    from gossamer.cluster.net.addresses import is_loopback, reachable, split_address

    options = [word for change in changes or [] for word in ("--set", change)]
    options += ["--certs", str(certs)] if certs is not None else []
    joined = reachable(address, name=socket.gethostname())
    if not is_loopback(split_address(joined)[0]):
        options += ["--listen", "ITS-ADDRESS:7701"]
    return gossamer_command("worker", recipe, "--join", joined, *options)


def user_loops_of(
    method: str | None, workers: int | None, rounds: int | None, changes: list[str]
) -> tuple[Recipe, dict[str, Any]]:
    """Return the settings and the configuration of a run of users' own training loops."""
    if method is None or workers is None:
        raise ConfigError("give a RECIPE, or --workers for programs that join by themselves")
    return of_user_loops(
        method, workers, rounds, changes, allowed=program_settings(), base=Path.cwd()
    )


def worker(
    recipe: RecipeArgument,
    *,
    join: JoinOption = None,
    index: Annotated[
        int | None, typer.Option(metavar="I", help="Index of this worker; default: a free one.")
    ] = None,
    name: NameOption = None,
    certs: CertsOption = None,
    listen: ListenOption = None,
    advertise: AdvertiseOption = None,
    data_port: DataPortOption = None,
    proxy: ProxyOption = None,
    rate: RateOption = None,
    out: Annotated[
        str,
        typer.Option(
            metavar="DIR|URL",
            help="Folder for checkpoints and results; {run} stands for the run's id. With a "
            "URL, such as s3://bucket/run, they are also copied there, and another machine can "
            "continue from them.",
        ),
    ] = "runs/cluster-{run}",
    changes: SetOption = None,
    json: JsonOption = False,
    tied: TiedOption = False,
) -> None:
    """Start one worker of a run between machines.

    The recipe must be the same as the coordinator's. If the worker is started again, it continues
    from its checkpoint or copies the state of another worker.

    With the default method and some others, more workers than the recipe has can join.

    Examples:

        gossamer worker cluster --join 10.0.0.1:7700 --index 0 --certs certs --listen 10.0.0.2:7701

        gossamer worker cluster --join 127.0.0.1:7700
    """
    require_cluster_extra()
    with large_imports():
        from gossamer.cluster.bucket.home import Home
        from gossamer.cluster.process.worker import WorkerProcess
        from gossamer.deployment import job_of
        from gossamer.training.devices import auto_note

    give_name(name)
    loaded = prepare_process(recipe, changes or [], out=Home.of(out).folder)
    _check_index(loaded, index)
    index, link = connection_of(
        loaded,
        "worker",
        index,
        join=join,
        certs=certs,
        listen=listen,
        advertise=advertise,
        data_port=data_port,
        proxy=proxy,
        rate=rate,
    )
    job = job_of(loaded)
    events = event_sink(job, tied=tied)
    process = WorkerProcess(
        job,
        link,
        folder=out,
        worker=index,
        evaluates=not tied,
        events=events,
        digests=False,
        journal=True,
    )
    if (note := auto_note(loaded.train.device)) is not None:
        events("device", {"message": note})
    run_process(process, link.coordinator, tied=tied, json=json)


def connection_of(
    recipe: Recipe,
    role: Role,
    index: int | None,
    *,
    join: str | None,
    certs: Path | None,
    listen: str | None,
    advertise: str | None,
    rate: str | None,
    proxy: str | None = None,
    data_port: int | None = None,
) -> tuple[int | None, ProcessLink]:
    """Return a process's index, and how it is connected."""
    from gossamer.cluster.net.addresses import checked_data_port
    from gossamer.cluster.net.certs import own_credentials
    from gossamer.cluster.net.channels import ProcessLink
    from gossamer.deployment import line_of

    cluster = recipe.cluster
    folder = certs or (Path(cluster.certificates) if cluster.certificates else None)
    index, credentials = own_credentials(folder, index, role)
    sends_at, delay_s = line_of(recipe, rate)
    return index, ProcessLink(
        join or cluster.fixed_coordinator,
        listen=listen or cluster.listen,
        advertise=advertise,
        credentials=credentials,
        rate=sends_at,
        delay_s=delay_s,
        is_played=recipe.run.play,
        proxy=proxy,
        data_port=checked_data_port(data_port, listen or cluster.listen, advertise),
    )


def _check_index(recipe: Recipe, index: int | None) -> None:
    """Raise `ConfigError` for the index of a worker that the recipe's run cannot have."""
    workers = recipe.train.workers
    method = recipe.method
    first_newcomer = workers + method.num_syncers
    if (
        index is None
        or 0 <= index < workers
        or (method.takes_newcomers and index >= first_newcomer)
    ):
        return
    more = f"a run with {method.fixes_workers() or method.name} takes no more while it runs"
    if method.takes_newcomers:
        more = f"those that join it while it runs begin with {first_newcomer}"
    raise ConfigError(f"--index {index}: the recipe has {workers} workers, from 0 on; {more}")


def set_up_process(out: Path) -> None:
    """Set up this process's log and memory, and check its folder. Raises `ConfigError`."""
    log_with_times()
    require_cluster_extra()
    from gossamer.core.tensors.host_memory import return_freed_memory

    return_freed_memory()
    _check_writable(out)


def prepare_process(path: Path, changes: list[str], *, out: Path) -> Recipe:
    """Prepare this process, and return the run's recipe. Raises `ConfigError`."""
    set_up_process(out)
    import torch

    recipe = load_cluster_recipe(path, changes)
    for note in filter(None, (of_the_coordinator(changes), unplayed(recipe))):
        notify("setting_unused", note, severity="info")
    if recipe.run.threads is not None:
        torch.set_num_threads(recipe.run.threads)
    return recipe


def _check_writable(folder: Path) -> None:
    """Check that checkpoints can be written, before the process joins.

    Raises `ConfigError`. Nothing is made: the process may be refused, and should leave nothing.
    """
    refuse_url(folder)
    existing = next(
        path for path in (folder.absolute(), *folder.absolute().parents) if path.exists()
    )
    if not existing.is_dir():
        raise ConfigError(f"--out {str(folder)!r}: {str(existing)!r} is a file; give a folder")
    if not os.access(existing, os.W_OK | os.X_OK):
        raise ConfigError(f"--out {str(folder)!r}: no permission to write to {str(existing)!r}")


def run_process(process: Process, coordinator: str, *, tied: bool, json: bool) -> None:
    """Run a process to its end, and report the result to the launcher or the user."""
    from gossamer.cluster.progress_lines import print_progress

    if not is_supervised():  # else another process may have the same console
        process.show_progress = print_progress
    if tied:
        process.notices.on_info = _pass_to_launcher
    else:
        show_detail(f"joining the run of the coordinator at {coordinator}", print_note)
    try:
        summary = asyncio.run(take_part(process, tied=tied))
    except TooLate as error:
        if not tied:
            raise
        emit_to_launcher(
            *NoticeRecord("too_late", str(error)).event()
        )  # it has the others' results
        return
    except (Interrupted, RunFailed) as error:
        if process.summary is not None:  # spoilt, and written all the same
            _report_result(process, process.summary, tied=tied, json=json)
        if process.hangs():  # Python would wait for that thread at its exit
            print_note(f"{error}; its step has not ended")
            os._exit(130 if isinstance(error, Interrupted) else 3)
        raise
    _report_result(process, summary, tied=tied, json=json)


def _report_result(process: Process, summary: dict[str, Any], *, tied: bool, json: bool) -> None:
    """Report that a process has written its results."""
    if tied:
        emit_to_launcher("end", summary)
    elif json:
        print_json(summary)
    else:
        show_detail(f"{process.role} {process.index} is done; files: {process.root}", print_note)


async def take_part(process: Process, *, tied: bool) -> dict[str, Any]:
    """Run a process until it ends, or a signal (or the launcher's end) stops it."""
    loop = asyncio.get_running_loop()
    main = asyncio.current_task()
    assert main is not None

    def stop(reason: str = "stopped by a signal") -> None:
        if not process.stopped:
            process.stop_reason = reason
            process.stop()
            main.cancel()

    stop_saved = partial(process.end_within, math.inf, stop)
    terminate = partial(process.end_within, grace_period_s(), stop)
    if tied:
        orphaned = partial(stop, "its launcher has ended")
        threading.Thread(target=wait_for_launcher, args=(loop, orphaned), daemon=True).start()
    with signals_call(stop_saved, aborts=not is_supervised(), terminate=terminate):
        try:
            return await process.run()
        except asyncio.CancelledError:
            if not process.stopped:
                raise
    raise Interrupted(process.stop_note())


def wait_for_launcher(loop: asyncio.AbstractEventLoop, stop: Callable[[], None]) -> None:
    """Stop this process when stdin closes, which means that the launcher has ended."""
    while os.read(0, 4096):
        pass
    with contextlib.suppress(RuntimeError):  # the loop is closed: this process is ending anyway
        loop.call_soon_threadsafe(stop)


def event_sink(job: Work, *, tied: bool) -> Events:
    """Return the sink of a process's events: its launcher if it is `tied`, else stderr."""
    from gossamer.cluster.net.certs import describe_peer

    workers, syncers = job.training.workers, job.method.num_syncers
    name = partial(describe_peer, num_workers=workers, num_syncers=syncers)
    return emit_to_launcher if tied else partial(print_event, name=name)


def _pass_to_launcher(notice: NoticeRecord) -> None:
    """Show a notice on the launcher's console, as this process's stderr goes to its log."""
    if notice.code not in ("waits_for_run", "waits_for_peer", "auto_outer"):  # it says these itself
        emit_to_launcher(*notice.event())


def emit_to_launcher(kind: str, fields: dict[str, Any]) -> None:
    """Write an event as one line; nothing where the launcher is gone (this worker ends then)."""
    line = json.dumps({"kind": kind, **fields}) + "\n"
    with contextlib.suppress(BrokenPipeError):
        os.write(1, line.encode())


def print_event(
    kind: str, fields: dict[str, Any], *, name: Callable[[int], str], news: str | None = None
) -> None:
    """Write an event as one line to stderr, with the time; `name` as in `event_line`.

    Under a launcher all processes share one console, which gets only notes and the `news`.
    """
    from gossamer.cluster.progress_lines import print_progress

    if kind == "warning" or kind in PERIODIC:  # a warning was logged as a notice
        return
    line = printable(event_line(kind, fields, name=name), keep="\n\t")
    if is_launched() and hides_details() and kind != "note":
        if news != line:  # the log also has the console's lines
            show_detail(line, print_progress)
        if news:
            print_progress(printable(news, keep="\n\t"))
    elif is_routine(kind, fields):
        show_detail(line, print_progress)
    else:
        print_progress(line)


def log_with_times() -> None:
    """Begin logged lines with the time, as events do: a run may take weeks."""
    handler = logging.StreamHandler()
    layout = "%(asctime)s %(notice_label)s%(message)s"
    handler.setFormatter(PrintableFormatter(layout, LOG_TIME, defaults={"notice_label": ""}))
    logging.basicConfig(handlers=[handler])


# ---------------------------------------------------------------------------------------- helpers


def load_cluster_recipe(path: Path, changes: list[str]) -> Recipe:
    """Load a recipe, and check it for the cluster runtime. Raises `ConfigError`."""
    from gossamer.recipe.loading import load_recipe
    from gossamer.recipe.validation import prepare

    recipe = load_recipe(path, [*changes, "run.world=cluster"])
    prepare(recipe)
    return recipe


def require_cluster_extra(extra: str = "cluster") -> None:
    """Raise `ConfigError` where the packages of a cluster run are missing; `extra` has them."""
    with needs_extra(extra, "a cluster run"):
        import cryptography  # noqa: F401
        import grpc  # noqa: F401
        import packaging  # noqa: F401
        import xxhash  # noqa: F401
