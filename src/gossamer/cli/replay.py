"""`gossamer replay`: repeat a real run on this machine, from its recorded events."""

from __future__ import annotations

from contextlib import suppress
from json import loads
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli.options import JsonOption, OptionalRecipeArgument, SetOption, print_json
from gossamer.cli.processes import load_cluster_recipe, require_cluster_extra
from gossamer.core.files.run_files import FINAL, round_name, worker_folder
from gossamer.core.fingerprint import canonical
from gossamer.core.shell import print_note
from gossamer.errors import ConfigError, RunFailed
from gossamer.version import __version__

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gossamer.lab.replay.conductor import ReplayedWorker
    from gossamer.lab.replay.faults import TapedRun
    from gossamer.lab.replay.tapes import TapedPart
    from gossamer.recipe.loading import Recipe

MAY_CHANGE = ("seed", "task.*", "train.*", "method.*", "run.threads")
FIXED_BY_TAPE = ("train.workers", "train.rounds")
_TAPED_AS = {
    "seed": "seed",
    "deadline_s": "network.deadline",
    "keepalive_s": "network.keepalive",
    "rejoin_moments": "faults.rejoin_moments",
}


def replay(
    run: Annotated[
        Path, typer.Argument(metavar="RUN", help="Folder of a run between real processes.")
    ],
    recipe: OptionalRecipeArgument = None,
    *,
    until: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, help="Stop after N rounds."),
    ] = None,
    changes: SetOption = None,
    without: Annotated[
        list[int] | None,
        typer.Option(metavar="FAULT", help="Number of a failure to leave out. Repeatable."),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            metavar="DIR",
            help="New or empty folder for the results; default: they are only printed, or with "
            "--without in the next free folder in runs/.",
        ),
    ] = None,
    json: JsonOption = False,
) -> None:
    """Replay a recipe's run of real processes on this machine, bit for bit.

    It uses the events that the processes recorded. The output says for each worker whether its
    parameters are the same as in the run, and lists the failures.

    With --set the run is repeated with another setting, such as a learning rate, and with the same
    events. With --without it is simulated with the remaining failures.

    Only the release that has recorded a run can replay it. Any other lists the run's events.

    If the run was started from site files or with --hosts, give its RECIPE, too. The run's own
    settings, such as those given to `gossamer prepare`, replace the recipe's.

    Examples:

        gossamer replay runs/cluster

        gossamer replay runs/cluster --until 10 --out runs/after-ten

        gossamer replay runs/cluster --set train.learning_rate=2e-3

        gossamer replay runs/cluster --without 1
    """
    require_cluster_extra()
    from gossamer.lab.replay.faults import TapedRun
    from gossamer.lab.replay.tapes import read_tapes

    parts = read_tapes(run)
    taped = TapedRun(parts)
    if (obstacle := _obstacle(parts)) is not None:
        if recipe or until or changes or without or out:
            raise ConfigError(
                f"{str(run)!r} cannot be replayed: {obstacle}. Leave out the recipe and all "
                f"options to see the events of the run"
            )
        _print_events(taped, json=json)
        print_note(f"only the events are shown: {obstacle}")
        return
    kept = _recipe_of(run, recipe, parts)
    if without:
        if until is not None:
            raise ConfigError("--until does not work with --without, which simulates the run")
        _simulate(kept, taped, changes or [], without, out, json=json)
        return
    asked = _changed(kept, changes or [])
    summary = _replay(run, asked, parts, until, out, is_same=asked == kept)
    summary["faults"] = [fault.told for fault in taped.faults]
    if json:
        print_json(summary)
    else:
        _show(summary)
    if summary["equal"] is False:
        raise RunFailed(_mismatch_message(summary))


def _obstacle(parts: Sequence[TapedPart]) -> str | None:
    """Return why a run cannot be replayed here; None if it can."""
    if parts[0].process["configuration"].get("task") == {"name": "own"}:
        return "the workers had training loops of their own, which cannot be repeated"
    releases = list(dict.fromkeys(part.release for part in parts))
    if len(releases) > 1:
        return f"releases {' and '.join(releases)} have recorded it, and none can replay the other"
    if releases != [__version__]:
        return f"release {releases[0]} has recorded it, so replay it with gossamer {releases[0]}"
    return None


# ------------------------------------------------------------------------------------- the recipe


def _recipe_of(run: Path, path: Path | None, parts: Sequence[TapedPart]) -> Recipe:
    """Return the run's recipe. Raises `ConfigError` if it or its data differ from the tapes'."""
    from gossamer.cluster.changes import PER_SITE
    from gossamer.core.fingerprint import first_difference
    from gossamer.deployment import job_of
    from gossamer.recipe.loading import with_changes, with_outer_values
    from gossamer.report.run_folder import RunFolder

    if path is None and not (run / "config.toml").is_file():
        raise ConfigError(
            f"{str(run)!r} has no config.toml, as its processes were started one by one; give "
            f"their recipe after the folder"
        )
    then = parts[-1].process["configuration"]
    recipe = load_cluster_recipe(path, []) if path else RunFolder(run).recipe()
    recipe = with_outer_values(recipe, then["method"])
    # The replay derives each process's own settings from those of the last one.
    own = {name: then["train"].get(name, default) for name, default in PER_SITE.items()}
    if other := [f"train.{k}={v}" for k, v in own.items() if getattr(recipe.train, k) != v]:
        recipe = with_changes(recipe, other)
    if path is not None:
        with suppress(ConfigError):  # the difference below says more
            recipe = with_outer_values(_with_taped_settings(recipe, then), then["method"])
    now = job_of(recipe).configuration
    difference = first_difference(then, loads(canonical(now)))
    if difference is not None:
        raise ConfigError(f"the recipe is not that of the run in {str(run)!r}: {difference}")
    return recipe


def _with_taped_settings(recipe: Recipe, then: dict[str, Any]) -> Recipe:
    """Return the recipe with the settings of a tape's configuration, except for files and code."""
    from gossamer.deployment import job_of
    from gossamer.launch.sites.site_file import check_names_no_code
    from gossamer.recipe.loading import build_recipe, recipe_tables

    now, tables = loads(canonical(job_of(recipe).configuration)), recipe_tables(recipe)
    values = {key: (then.get(name), now[name]) for name, key in _TAPED_AS.items()}
    for section in ("method", "train", "task"):
        fixed = {"name", *recipe.task.files()} if section == "task" else set()
        for name in sorted({*then[section], *now[section]} - fixed):
            values[f"{section}.{name}"] = then[section].get(name), now[section].get(name)
    taken = {key: taped for key, (taped, own) in values.items() if taped != own}
    if not taken:
        return recipe
    check_names_no_code(tuple(f"{key}={value}" for key, value in taken.items()))
    if "method.name" in taken:
        tables["method"] = {k: v for k, v in then["method"].items() if v is not None}
    for key, value in taken.items():
        section, _, name = key.rpartition(".")
        table = tables[section] if section else tables
        table.pop(name, None)
        if value is not None:
            table[name] = f"{value}s" if section == "network" else value
    recipe = build_recipe(tables, base=Path.cwd())
    print_note(f"taken from the run, in place of the recipe's: {', '.join(taken)}")
    return recipe


def _changed(kept: Recipe, changes: list[str]) -> Recipe:
    """Return the recipe with changes that keep the recorded events valid."""
    from gossamer.recipe.loading import first_difference, with_changes, with_outer_values

    asked = with_outer_values(with_changes(kept, changes))
    for key in FIXED_BY_TAPE:
        if any(change.partition("=")[0].strip() == key for change in changes):
            raise ConfigError(f"{key} cannot change in a replay; --until N stops it after N rounds")
    difference = first_difference(kept, asked, ignore=MAY_CHANGE)
    if difference is not None:
        raise ConfigError(
            f"{difference}, but a replay repeats the events of the run; only "
            f"{', '.join(MAY_CHANGE)} can change"
        )
    return asked


# ------------------------------------------------------------------------------------- the replay


def _replay(
    run: Path,
    recipe: Recipe,
    parts: Sequence[TapedPart],
    until: int | None,
    out: Path | None,
    *,
    is_same: bool,
) -> dict[str, Any]:
    """Repeat the run, and return its summary."""
    import torch

    from gossamer.comm.mixing.data_weights import shares_among
    from gossamer.decoupled.anchored_average import final_model
    from gossamer.deployment import job_of
    from gossamer.lab.experiments.single import device_note
    from gossamer.lab.replay.conductor import Replay
    from gossamer.lab.replay.tapes import unlike
    from gossamer.report.run_folder import RunFolder
    from gossamer.runtime.measure.replicas import averaged_state, measure_replicas
    from gossamer.training.devices import numerics_of

    torch.set_num_threads(recipe.run.threads or parts[-1].process["machine"].get("threads", 1))
    if (note := device_note(recipe)) is not None:
        print_note(note)
    folder = None if out is None else RunFolder.create(out, recipe)
    job = job_of(recipe)
    outcomes = Replay(parts, job, until=until).run()
    engine = job.build_engine()
    rounds = max(outcome.completed for outcome in outcomes)
    vectors = [outcome.vectors for outcome in outcomes if outcome.completed == rounds]
    ended = [outcome.worker for outcome in outcomes if outcome.completed == rounds]
    weights = shares_among(parts[-1].about.get("data_weights") or None, ended)
    anchored = [outcome.anchored for outcome in outcomes if outcome.worker in ended]
    model = final_model(vectors, anchored, weights, rounds)
    measured = measure_replicas(engine, vectors, recipe.measure, weights, model)
    workers = [_worker_result(run, outcome, is_same=is_same) for outcome in outcomes]
    summary = {
        "run": str(run),
        "method": recipe.method.name,
        "rounds": rounds,
        "workers": workers,
        "equal": all(worker["equal"] for worker in workers) if is_same else None,
        "unlike": unlike(parts, numerics_of(engine.device)),
        **measured,
    }
    if folder is not None:
        averaged = averaged_state(engine, vectors, weights, model)
        folder.write_parameters(recipe, torch.stack([v[0] for v in vectors]), averaged)
        folder.export_model(engine.task, averaged)
        folder.close()
        summary["files"] = str(folder.path)
    return summary


def _worker_result(run: Path, outcome: ReplayedWorker, *, is_same: bool) -> dict[str, Any]:
    """Return the result of a worker, compared with that in the run."""
    from gossamer.runtime.measure.replicas import sha256_of

    replayed, recorded = sha256_of(outcome.vectors[0][None]), _digest_in(run, outcome)
    return {
        "worker": outcome.worker,
        "rounds": outcome.completed,
        "parameters_sha256": replayed,
        "in_run": recorded,
        "equal": (outcome.differs_at is None and recorded in (replayed, None)) if is_same else None,
        "differs_after_round": outcome.differs_at if is_same else None,
    }


def _digest_in(run: Path, outcome: ReplayedWorker) -> str | None:
    """Return the digest of the parameters that a worker saved in the run after these rounds."""
    from gossamer.cluster.model.averaging import read_vectors
    from gossamer.runtime.measure.replicas import sha256_of

    folder = worker_folder(run, outcome.worker)
    saved = folder / round_name(outcome.completed) / "worker.safetensors"
    path = folder / FINAL if outcome.has_finished else saved
    return sha256_of(read_vectors(path)[0][None]) if path.is_file() else None


# --------------------------------------------------------------------------------- what is printed


def _show(summary: dict[str, Any]) -> None:
    from gossamer.report.tables import plain_table, stdout_console

    headings = ("worker", "rounds", "parameters_sha256", "the same in the run")
    rows = [
        (str(row["worker"]), str(row["rounds"]), row["parameters_sha256"][:16], _verdict(row))
        for row in summary["workers"]
    ]
    console = stdout_console()
    console.print(plain_table(None, headings, rows, texts=range(4)))
    console.print(f"eval loss of the averaged model: {summary['eval_loss']:.4f}")
    for number, fault in enumerate(summary["faults"], 1):
        console.print(f"fault {number}: {fault}")
    for difference in summary["unlike"]:
        print_note(f"{difference}: last bits may differ")
    if "files" in summary:
        print_note(f"files: {summary['files']}")


def _verdict(row: dict[str, Any]) -> str:
    """Return whether a worker ends as in the run, in words."""
    if row["equal"] is None:
        return "not compared: another setting"
    if row["equal"]:
        return "yes"
    if row["differs_after_round"] is None:
        return "no, at its end alone"
    return f"no, from the boundary after {row['differs_after_round']} rounds on"


def _mismatch_message(summary: dict[str, Any]) -> str:
    """Return the error message for a replay whose parameters differ from the run's."""
    others = [str(row["worker"]) for row in summary["workers"] if not row["equal"]]
    reasons = "; ".join(summary["unlike"])
    advice = f"the machines differ: {reasons}" if reasons else "please report it, with this folder"
    return f"workers {', '.join(others)} do not end with the parameters of the run; {advice}"


def _print_events(taped: TapedRun, *, json: bool) -> None:
    """Print the events of a run whose training cannot be replayed."""
    lines = taped.happenings()
    faults = [fault.told for fault in taped.faults]
    if json:
        print_json({"course": lines, "faults": faults})
        return
    for line in lines:
        typer.echo(line)
    for number, fault in enumerate(faults, 1):
        typer.echo(f"fault {number}: {fault}")


# --------------------------------------------------------------------------------- without a fault


def _simulate(
    kept: Recipe,
    taped: TapedRun,
    changes: list[str],
    without: Sequence[int],
    out: Path | None,
    *,
    json: bool,
) -> None:
    """Simulate the run with its other faults, as the workers would have acted otherwise."""
    from gossamer.cli.train import train_and_report
    from gossamer.deployment import job_of
    from gossamer.recipe.validation import prepare
    from gossamer.report.run_folder import RunFolder

    for number in without:
        if not 1 <= number <= len(taped.faults):
            listed = "; ".join(f"{n}: {fault.told}" for n, fault in enumerate(taped.faults, 1))
            raise ConfigError(f"--without {number}: the run had these faults: {listed or 'none'}")
    asked = _changed(kept, changes)
    faults = taped.without(without)
    moments = kept.faults.rejoin_moments
    timing = kept.timing
    if not kept.run.play:  # as fast as the machines were
        step_s = taped.round_s / kept.method.inner_steps
        timing = timing.model_copy(update={"step_time": step_s})
    saved = job_of(kept).checkpoint_every  # if all are lost, they resume from these
    every = (saved if isinstance(saved, int) else 1) if faults.has_crashes else None
    run = {"world": "sim", "play": False, "checkpoint_every": every}
    recipe = asked.model_copy(
        update={
            "run": asked.run.model_copy(update=run),
            "timing": timing,
            "faults": faults.model_copy(update={"rejoin_moments": moments}),
        }
    )
    prepared = prepare(recipe)
    print_note(
        f"this is a simulation with {len(taped.faults) - len(set(without))} of {len(taped.faults)} "
        f"faults, as the workers act differently without the others"
    )
    train_and_report(prepared, RunFolder.create(out, recipe), json=json)
