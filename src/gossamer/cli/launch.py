"""`gossamer launch`: start the coordinator and all workers of a run."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from gossamer.cli.ending import note_results, print_verdict
from gossamer.cli.help import PROGRAM
from gossamer.cli.options import (
    AttachOption,
    JsonOption,
    OptionalRecipeArgument,
    OutOption,
    RunRoundsOption,
    SetOption,
    VerboseOption,
    print_files,
    print_json,
)
from gossamer.cli.processes import (
    MetricsOption,
    ProgramMethodOption,
    load_cluster_recipe,
    require_cluster_extra,
)
from gossamer.core.checks import LOCAL_WORKERS_MAX, check_limit
from gossamer.core.files.atomic import HOSTS_JSON, PROGRAM_JSON
from gossamer.core.files.run_files import (
    PROGRAM_MODEL,
    STORE_FILE,
    WORKER_GLOB,
)
from gossamer.core.shell import gossamer_command, print_note
from gossamer.core.units import format_bytes
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.recipe.runtime_support import unplayed

if TYPE_CHECKING:
    from gossamer.cluster.job import Job
    from gossamer.launch.local.recipe_run import RecipePlan
    from gossamer.launch.local.resources import On
    from gossamer.recipe.loading import Recipe

_PROCESS_BYTES = 150 * 10**6  # at least, of its own, once it has imported PyTorch

# What may change when a run is continued, beside what its processes share (`cluster.changes`).
RESUMABLE_CHANGES = (
    "train.device",
    "train.compile",
    "run.threads",
    "run.tape",
    "run.world",
    "measure.*",
    "cluster.*",
    "run.checkpoint_every",
    "run.play",
)


RestartsOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        help="How many times in a row a worker that dies is restarted; default: cluster.restarts.",
    ),
]
OnOption = Annotated[
    Literal["local", "ray"] | None,
    typer.Option(help="Where the workers run: on this machine, or on the nodes of a Ray cluster."),
]
GpusOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=0,
        help="Number of GPUs of each worker; default: the workers on one machine get different "
        "ones, if there are enough.",
    ),
]
CpusOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=1,
        help="Number of CPUs of each worker, for a PROGRAM on Ray. For a recipe set run.threads.",
    ),
]
_OF_HOSTS = (
    "coordinator",
    "listen",
    "tunnel",
    "host_folder",
    "activate",
    "setup",
    "data",
    "env",
    "bucket",
    "rate",
    "spread_syncers",
)
_HOSTS = typer.Option(metavar="A,B|FILE", help="Train over SSH on these hosts, or a hostfile's.")
COORDINATOR = typer.Option(metavar="HOST[:PORT]", help="The first host's address for the others.")
LISTEN = typer.Option(
    metavar="PORT",
    min=1,
    max=65535,
    help="The first host's own port, if a provider maps that of --coordinator to it.",
)
TUNNEL = typer.Option(
    "--tunnel",
    help="Let the hosts reach the first through its SSH port, by a key that is added to its "
    "authorized_keys for this run.",
)
HOST_FOLDER = typer.Option(
    metavar="DIR", help="Where the hosts keep Gossamer's files; default: in their home folders."
)
ACTIVATE = typer.Option(metavar="COMMAND", help="Shell command that chooses a host's own Python.")
SETUP = typer.Option(
    metavar="COMMAND",
    help="Install the hosts' packages by this command, not from the project's own lists.",
)
DATA = typer.Option(
    metavar="PATH", help="Send this file or folder to each host once, for all runs. Repeatable."
)
ENV = typer.Option(metavar="NAME", help="Pass this environment variable to the hosts. Repeatable.")
_BUCKET = typer.Option(
    metavar="URL",
    help="Where the hosts also keep the run's state, such as s3://bucket/run, so that it survives "
    "the loss of all their disks. Pass its keys with --env.",
)
RATE = typer.Option("--rate", metavar="RATE", help="Upload bandwidth of each host: 100Mbit/s.")
_SPREAD = typer.Option(
    "--spread-syncers", help="Run a syncer on each host; the default from three hosts on."
)


def launch(
    context: typer.Context,
    recipe: OptionalRecipeArgument = None,
    *,
    hosts: Annotated[str | None, _HOSTS] = None,
    coordinator: Annotated[str | None, COORDINATOR] = None,
    listen: Annotated[int | None, LISTEN] = None,
    tunnel: Annotated[bool, TUNNEL] = False,
    host_folder: Annotated[str | None, HOST_FOLDER] = None,
    activate: Annotated[str | None, ACTIVATE] = None,
    setup: Annotated[str | None, SETUP] = None,
    data: Annotated[list[str] | None, DATA] = None,
    env: Annotated[list[str] | None, ENV] = None,
    bucket: Annotated[str | None, _BUCKET] = None,
    rate: Annotated[str | None, RATE] = None,
    spread_syncers: Annotated[bool, _SPREAD] = False,
    method: ProgramMethodOption = None,
    workers: Annotated[
        int | None,
        typer.Option(metavar="N", help="Number of workers; default: train.workers of the recipe."),
    ] = None,
    rounds: RunRoundsOption = None,
    attach: AttachOption = False,
    restarts: RestartsOption = None,
    out: OutOption = None,
    resume: Annotated[
        Path | None,
        typer.Option("--resume", metavar="DIR", help="Continue the run in this folder."),
    ] = None,
    on: OnOption = None,
    gpus: GpusOption = None,
    cpus: CpusOption = None,
    metrics: MetricsOption = None,
    changes: SetOption = None,
    json: JsonOption = False,
    verbose: VerboseOption = False,
) -> None:
    """Run a coordinator and all workers, and restart workers that fail.

    The workers train with a RECIPE. Or each worker is a PROGRAM of your own that calls
    `gossamer.join`, such as a torchrun job; it needs no address.

    A restarted worker copies a syncer's or another worker's state. Ctrl-C stops the run.
    --resume continues it from the newest checkpoints, optionally with different rounds, inner
    steps, outer settings, codec or learning rate, and for most methods another number of workers.

    Examples:

        gossamer launch cluster

        gossamer launch cluster --workers 2 --set train.rounds=5 --out runs/real

        gossamer launch --resume runs/real

        gossamer launch --workers 2 -- python train.py

        gossamer launch --hosts gpu1,me@gpu2 --attach -- python train.py

        gossamer launch --hosts a,b --tunnel --data corpus -- python train.py
    """
    require_cluster_extra("ray" if on == "ray" else "cluster")
    if resume is not None and out is not None:
        raise ConfigError("--resume continues the run in its own folder; leave out --out")
    program = context.meta[PROGRAM]
    changes = list(changes or [])
    if restarts is not None:
        changes.append(f"cluster.restarts={restarts}")
    resumes_on_hosts = resume is not None and (resume / HOSTS_JSON).is_file()
    if hosts is not None or resumes_on_hosts:
        from gossamer.cli.hosts.launch_hosts import launch_on_hosts

        launch_on_hosts(context.params | {"words": program, "recipe": recipe}, changes)
        return
    from gossamer.cluster.coordinator.monitoring.metrics_server import check_metrics_address

    _refuse_options_of_hosts(context.params)
    check_metrics_address(metrics)
    resumes_program = resume is not None and (resume / PROGRAM_JSON).is_file()
    if program or resumes_program:
        _refuse_recipe(recipe, None if program else resume)
        asked = {key: context.params[key] for key in ("method", "workers", "rounds", "on", "gpus")}
        asked |= {"words": program, "cpus": cpus, "attach": attach or None}
        _launch_program(asked, changes, out, resume, json=json, metrics=metrics, verbose=verbose)
        return
    _refuse_program_options(cpus, method if resume else None, attach=attach)
    asked_of_train = {"workers": workers, "rounds": rounds}
    changes += [f"train.{key}={n}" for key, n in asked_of_train.items() if n is not None]
    where: On = on or "local"
    plan = _plan(recipe, changes, out, resume, where)
    _launch_recipe(plan, where, gpus, json=json, metrics=metrics, verbose=verbose)


def _refuse_options_of_hosts(options: dict[str, Any]) -> None:
    given = [f"--{name.replace('_', '-')}" for name in _OF_HOSTS if options[name]]
    if given:
        raise ConfigError(f"{', '.join(given)}: such options need --hosts; add that option")


def _refuse_recipe(recipe: Path | None, resumed: Path | None) -> None:
    """Raise `ConfigError` for a recipe beside a program: one given, or that of a `resumed` run."""
    if recipe is None:
        return
    if resumed is None:
        raise ConfigError(f"give the recipe {str(recipe)!r} or a program after `--`, not both")
    raise ConfigError(
        f"the workers of {str(resumed)!r} are programs, and have no recipe; leave out "
        f"{str(recipe)!r}"
    )


def _refuse_program_options(cpus: int | None, method: str | None, *, attach: bool) -> None:
    if attach:
        raise ConfigError("--attach is for a program; end the line with `--` and its command")
    if cpus is not None:
        raise ConfigError(f"--cpus is for a program; for a recipe add --set run.threads={cpus}")
    if method is not None:
        raise ConfigError("--method is for a program; for a recipe add --set method.KEY=VALUE")


def _launch_program(
    asked: dict[str, Any],
    changes: list[str],
    out: Path | None,
    resume: Path | None,
    *,
    json: bool,
    metrics: str | None,
    verbose: bool,
) -> None:
    from gossamer.launch.local import program_run
    from gossamer.report.cluster_view import has_trouble, worker_table
    from gossamer.report.tables import stdout_console

    given = {key: value for key, value in asked.items() if value not in (None, ())}
    if resume is not None:
        plan = program_run.stopped_run(resume, given, changes)
    else:
        plan = program_run.new_run(given, changes, out)
    results = program_run.run_program(plan, metrics, verbose=verbose)
    summary = results.summary
    if json:
        print_json(summary)
    else:
        if verbose or has_trouble(summary["status"]):
            stdout_console().print(worker_table(summary["status"], {}), crop=False)
        print_verdict(summary)
    print_files(plan.folder)
    note_results(results)
    if results.model is None:
        _print_other_model(plan.folder)


def _print_other_model(folder: Path) -> None:
    """Print how to get a program's model that is not in the run's `model/`."""
    if any(folder.glob(f"{WORKER_GLOB}/{PROGRAM_MODEL}")):
        print_note(f"write the trained model with: {gossamer_command('export', folder)}")
    else:
        print_note(
            f"the trained model is in worker-NNN/{PROGRAM_MODEL} of the folder that the program "
            f"gave to `gm.join`"
        )


def _plan(
    recipe: Path | None, changes: list[str], out: Path | None, resume: Path | None, on: On
) -> RecipePlan:
    if resume is not None:
        return _resumed(resume, recipe, changes, on)
    if recipe is not None:
        return _new(recipe, changes, out, on)
    raise ConfigError(
        f"give a RECIPE to launch ({gossamer_command('recipes')} lists the shipped ones), "
        f"--resume DIR to continue a stopped run, or `--` and a program of your own"
    )


def _launch_recipe(
    plan: RecipePlan, on: On, gpus: int | None, *, json: bool, metrics: str | None, verbose: bool
) -> None:
    from gossamer.cluster.model.best_record import BestRecord
    from gossamer.launch.local.recipe_run import run_recipe
    from gossamer.report.outcomes import check_learned, row_of
    from gossamer.report.tables import comparison_table, stdout_console
    from gossamer.runtime.measure.rising_loss import overshoot_warning

    note = unplayed(plan.recipe)
    if note is not None:
        notify("setting_unused", note, severity="info")
    if on == "ray" and plan.recipe.cluster.listen != type(plan.recipe.cluster)().listen:
        notify(
            "setting_unused",
            "this run ignores cluster.listen: on Ray each process takes a free port",
            severity="info",
        )
    results = run_recipe(plan, on, gpus, metrics, verbose=verbose)
    summary = results.summary
    verdict = BestRecord.read(plan.folder.path, None).verdict
    kept = verdict.best.round if verdict and verdict.best else None
    if warning := overshoot_warning(plan.folder.events(), plan.recipe.method.identity(), kept):
        notify("overshoot", f"{warning}")
    row = row_of(plan.folder)
    if json:
        print_json(summary)
    else:
        stdout_console().print(comparison_table([row]))
        print_verdict(summary)
    print_files(plan.folder.path)
    check_learned(row)
    note_results(results)


def _new(path: Path, changes: list[str], out: Path | None, on: On) -> RecipePlan:
    from gossamer.deployment import job_of
    from gossamer.launch.local.recipe_run import RecipePlan
    from gossamer.recipe.loading import with_outer_values
    from gossamer.report.run_folder import RunFolder

    recipe = with_outer_values(_as_launched(load_cluster_recipe(path, changes)))
    job = job_of(recipe)
    _check_machine(recipe, job, on)
    return RecipePlan(recipe, job, RunFolder.create(out, recipe))


def _resumed(path: Path, recipe: Path | None, changes: list[str], on: On) -> RecipePlan:
    from gossamer.cli.train import changed_recipe, check_end, with_other_end
    from gossamer.cluster.changes import MAY_CHANGE, check_changes
    from gossamer.cluster.coordinator.store import peek_state
    from gossamer.deployment import job_of
    from gossamer.launch.local.recipe_run import RecipePlan
    from gossamer.launch.local.resuming import clear, first_round, step_offsets
    from gossamer.launch.rollback import set_results_aside
    from gossamer.recipe.validation import prepare
    from gossamer.report.run_folder import RunFolder

    set_results_aside(path)
    folder = RunFolder(path)
    if folder.recipe().run.world != "cluster":
        command = gossamer_command("train", "--resume", path)
        raise ConfigError(f"{str(path)!r} is a simulated run; continue it with: {command}")
    kept = folder.recipe()
    may_change = (*MAY_CHANGE, "method.fragments", *RESUMABLE_CHANGES)
    asked = changed_recipe(folder, recipe, [*changes, "run.world=cluster"], may_change=may_change)
    syncers = asked.method.num_syncers
    workers = asked.train.workers
    old, new = ({"method": r.method.identity(), "train": r.train.identity()} for r in (kept, asked))
    check_changes(old, new, has_syncers=syncers > 0, is_finished=folder.is_finished)
    start = first_round(path, workers, asked.train.rounds, syncers)
    if start is None:
        raise ConfigError(
            f"the run in {str(path)!r} has no checkpoint; start it again in a new "
            f"folder: {gossamer_command('launch', path / 'config.toml')}"
        )
    run_id, rounds = start
    check_end(asked, rounds)
    common_round = None if syncers else rounds
    if asked.train.tokens is None and asked.method.inner_steps == kept.method.inner_steps:
        offsets = step_offsets(path, workers, old, common_round)
        asked = with_other_end(kept, asked, max(offsets.values(), default=0))
    asked = _as_launched(asked)
    prepare(asked)
    job = job_of(asked)
    _check_machine(asked, job, on)  # refused while the folder is still as it was
    earlier = folder.reopen_after(asked, common_round)
    stored = peek_state(path / STORE_FILE)
    clear(path)  # now that no other process has the folder
    return RecipePlan(asked, job, folder, run_id, earlier, stored)


def _as_launched(recipe: Recipe) -> Recipe:
    """Return the recipe as a launch runs it: by default each process has one thread."""
    run = recipe.run.model_copy(update={"threads": recipe.run.threads or 1})
    return recipe.model_copy(update={"run": run})


def _check_machine(recipe: Recipe, job: Job, on: On) -> None:
    """Raise `ConfigError` if a local launch does not fit this machine."""
    from gossamer.recipe.validation import check_site_data

    if recipe.train.data_weights is not None:  # the launcher evaluates on the data of all sites
        job.prepare_task()
        check_site_data(recipe, job.task)
    if on == "local":
        _check_processes(recipe.train.workers, recipe.method.num_syncers)
        _check_local(recipe)
        _check_room(recipe, job)


def _check_processes(workers: int, syncers: int) -> None:
    """Raise `ConfigError` for more processes than this machine can start, whatever their model."""
    advice = "give fewer, simulate them with `gossamer train`, or use several machines (--on ray)"
    check_limit(workers, LOCAL_WORKERS_MAX, "--workers: workers on one machine", advice)
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    what = f"--workers: processes of PyTorch fit into {format_bytes(memory_bytes)} of memory"
    check_limit(workers + syncers, memory_bytes // _PROCESS_BYTES, what, advice)


def _check_room(recipe: Recipe, job: Job) -> None:
    """Raise `ConfigError` where all workers together do not fit into this machine's memory."""
    import torch

    from gossamer.lab.experiments.single import check_room
    from gossamer.training.layout import ParameterLayout

    with torch.device("meta"):
        layout = ParameterLayout.of(job.task.build())
    takes_turns = recipe.train.device in ("auto", "cuda")  # with "cuda:1" all share that one
    num_devices = max(1, torch.cuda.device_count()) if takes_turns else 1
    check_room(recipe, layout, num_devices=num_devices)


def _check_local(recipe: Recipe) -> None:
    """Raise `ConfigError` where a process of this machine would be refused."""
    from gossamer.cluster.net.addresses import is_wildcard, split_address
    from gossamer.cluster.net.certs import peer_name
    from gossamer.deployment import credentials_of

    workers = recipe.train.workers
    cluster = recipe.cluster
    peer_ids = range(workers + recipe.method.num_syncers)
    host, port = split_address(cluster.listen)
    if is_wildcard(host):
        raise ConfigError(
            f"cluster.listen: nobody can connect to {cluster.listen}; name an address of this "
            f"machine, or leave it out"
        )
    if port != 0 and len(peer_ids) > 1:
        raise ConfigError(
            f"cluster.listen: {len(peer_ids)} processes on this machine cannot all listen at "
            f"{cluster.listen}; use port 0 (any free one), or leave it out"
        )
    for peer_id in peer_ids:
        credentials_of(cluster.certificates, peer_name(peer_id, workers))
