"""Exports the model of a run from its folder alone, on the CPU.

The training data are read only to renew the statistics of batch normalisation.
"""

import ast
import filecmp
import json
import math
import re
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise, starmap
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor

from gossamer.cluster.checkpoints.tensor_file import write_tensors
from gossamer.cluster.export import check_is_new, write_averaged
from gossamer.cluster.model.averaging import num_parameters_in, read_average
from gossamer.cluster.model.best_record import NO_BEST
from gossamer.cluster.model.loading import EXTRA_STATE
from gossamer.cluster.model.pretrained import complete_from
from gossamer.cluster.model.selection import (
    Selection,
    Which,
    newest_folder,
    read_label,
    result_in,
    select_models,
    select_newest,
    worker_folders_of,
)
from gossamer.cluster.model.writing import by_folder, save_model
from gossamer.cluster.record.folder_settings import settings_in
from gossamer.comm.mixing.data_weights import shares_among
from gossamer.comm.mixing.merge import mean_of
from gossamer.comm.state import below
from gossamer.core.files.atomic import link_or_copy
from gossamer.core.files.checkpoint_folders import complete, newest_whole, written_atomically
from gossamer.core.files.run_files import (
    BEST,
    BEST_SIMULATED,
    DELIVERED,
    DELIVERED_RECIPE,
    FETCHED_BEST,
    KEPT_BYTES,
    PROGRAM_MODEL,
    TEMPLATE,
    UNREVISED_MODEL,
    WORKER_GLOB,
    WORKER_PREFIX,
)
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.core.introspection import implements
from gossamer.decoupled.anchored_average import RECORD
from gossamer.errors import CheckpointError, ConfigError
from gossamer.recipe.loading import build_recipe, find_recipe, read_toml
from gossamer.report.run_folder import RunFolder
from gossamer.runtime.identity.description import SETTINGS, program_tensors_in
from gossamer.sim.best_model import read_best
from gossamer.stored.checkpoints import VERSIONS
from gossamer.stored.programs import FOLDERS
from gossamer.stored.simulations import open_for_export
from gossamer.tasks.data.tokenizer import FILE as TOKENIZER
from gossamer.tasks.data.tokenizer import Tokenizer
from gossamer.tasks.models.decoders import GENERATION, add_stop_tokens
from gossamer.tasks.models.portable import make_portable
from gossamer.tasks.site_data import build_task
from gossamer.training.engine import Engine
from gossamer.training.model.norm_statistics import NO_DATA, NUM_BATCHES, STALE
from gossamer.training.task import Prepares

_OF_THE_DATA = ("data", "column", "answers_only", "hub_subset", "hub_split")
_SHIPPED_DATA_WILL_DO = ("text", "causal_lm")  # their models do not depend on the data
# In [train]:
_OF_THE_TASK = ("workers", "rounds", "batch_size", "accumulate", "sequence_length", "data_weights")

Shapes = Sequence[tuple[str, Sequence[int]]]  # of the tensors in a flat vector, with their names


@dataclass(frozen=True)
class Exported:
    """The result of an export: the models that were averaged, and a note for the user.

    Args:
        note: what its user has to know to load it.
    """

    selection: Selection
    note: str | None = None


def export_run(
    folder: Path, out: Path, recipe: Path | None = None, which: Which = None
) -> Exported:
    """Write the newest model of the run in `folder` to `out`, a new or empty folder.

    Args:
        recipe: the recipe of the run, if its folder does not record how to build the model.
        which: a kept round, or "best", in place of the newest.

    Raises `ConfigError` if there is no model or no way to build it, `CheckpointError` if files are
    damaged, and `OSError` if `out` cannot be written; no incomplete files are left.
    """
    if not folder.is_dir():
        raise ConfigError(f"no folder {str(folder)!r}; give the folder of a run")
    check_is_new(out)
    newest = newest_folder(folder)
    if which is None and worker_folders_of(newest):
        return export_selected(select_newest(folder), out, recipe)
    is_fetched = which == BEST and (folder / FETCHED_BEST).is_dir()
    folder = folder / FETCHED_BEST if is_fetched else newest
    if which and folder.name == DELIVERED and (folder / str(which)).is_dir():
        folder /= str(which)
    if worker_folders_of(folder):
        selection = select_models(folder, result=result_in(folder), which=which)
        return export_selected(selection, out, recipe)
    if not complete(folder):
        _refuse_runs_in(folder)
    run = RunFolder(folder)
    if which == BEST:
        return _export_best(run, out, recipe)
    if which is not None:
        raise ConfigError("--round is for real runs; a simulation has its newest model and --best")
    if run.is_finished:
        return _export_finished(run, out, recipe)
    if run.has_result:
        model = run.exported if run.exported.is_dir() else folder / "model.safetensors"
        raise ConfigError(f"{str(folder)!r} is a replay, whose model is written already: {model}")
    return _export_checkpoint(run, out, recipe)


def _refuse_runs_in(folder: Path) -> None:
    """Raise `ConfigError` for a folder of several runs, or of none."""
    inside = sorted({path.parent for path in folder.glob(f"*/{WORKER_GLOB}") if path.is_dir()})
    if inside and not RunFolder(folder).has_begun:
        raise ConfigError(
            f"{str(folder)!r} is not a run; give one of the runs in it: "
            f"{', '.join(map(str, inside))}"
        )
    RunFolder(folder).settings()


# ------------------------------------------------------------------------------ runs of processes


def export_selected(
    selection: Selection, out: Path, recipe: Path | None, *, may_link: bool = False
) -> Exported:
    """Write the average of models in workers' folders; see `export_run`.

    Args:
        may_link: `out` is in the run's folder, and may share its files of weights with a worker's.
    """
    paths = list(selection.paths.values())
    if paths[0].name in (PROGRAM_MODEL, UNREVISED_MODEL):
        _refuse_recipe(recipe)
        _merge_folders(paths, out, may_link=may_link)
        return Exported(selection, _revision_note(selection))
    if about := program_tensors_in(read_label(paths[0].parent)):
        _refuse_recipe(recipe)
        parameters, buffers = shapes_in(about)
        names = UNREVISED_MODEL, PROGRAM_MODEL, TEMPLATE
        templates = (path.parents[1] / name for name in names for path in paths)
        with written_atomically(out) as folder:
            _write_by_name(selection, parameters, buffers, folder)
            if template := next(filter(Path.is_dir, templates), None):
                complete_from(template, folder, dict(parameters))
        trained_only = None if any(out.rglob("*config.json")) else _TRAINED_ONLY
        notes = (trained_only, _statistics_note(out))
        return Exported(selection, "; ".join(filter(None, notes)) or None)
    own = paths[0].parent if selection.is_final else paths[0].parent.parent
    run = RunFolder(own.parent)
    try:
        engine = _engine_of(run, recipe, own)
    except ConfigError:
        has_ended = selection.is_final and run.is_finished and run.has_begun
        is_same = has_ended and recipe is None
        if not is_same or run.summary()["rounds"] != selection.rounds:
            raise
        _copy_model(run, out)  # which the launcher has made of the same files
    else:
        write_averaged(paths, _with_data(engine), out, selection.weights)
    return Exported(selection)


_WEIGHT_FILES = (".safetensors", ".bin", ".pt", ".pth")
_TRAINED_ONLY = (
    "only the program can build this model, so the file has its trained parameters and buffers: "
    "load them with model.load_state_dict(safetensors.torch.load_file(FILE), strict=False)"
)


def _revision_note(selection: Selection) -> str | None:
    if not selection.is_revised:
        return None
    return (
        f"the program has set these weights after its loop, and `gossamer export` with --round "
        f"{selection.rounds} writes those from the loop's end"
    )


def _statistics_note(out: Path) -> str | None:
    """Return advice if a checkpoint has running statistics: only its program has the data."""
    names = (name for file in out.rglob("*.safetensors") for name in StoredTensors(file))
    has_statistics = any(name.endswith("running_mean") for name in names)
    return STALE if has_statistics else None


def _refuse_recipe(recipe: Path | None) -> None:
    if recipe is not None:
        raise ConfigError("--recipe would be ignored: a program has built this model; leave it out")


def shapes_in(about: Mapping[str, str]) -> tuple[Shapes, Shapes]:
    """Return the trained parameters and the buffers that a checkpoint of `gm.join` lists."""
    parameters = []
    buffers = []
    for key, value in about.items():
        name, _, shape = value.rpartition("of shape ")
        if key.startswith("trained parameter "):
            parameters.append((ast.literal_eval(name.strip()), json.loads(shape)))
        elif key.startswith("buffer "):
            buffers.append((ast.literal_eval(key.removeprefix("buffer ")), json.loads(shape)))
    return parameters, buffers


def _write_by_name(selection: Selection, parameters: Shapes, buffers: Shapes, out: Path) -> None:
    """Write the average of flat vectors as named tensors; `buffers` has the float ones first.

    One parameter at a time is in memory: the model of a site may not fit into this machine's.
    """
    paths = list(selection.paths.values())
    weights = selection.weights
    no_parameters, *left = read_average(paths, slice(0, 0), weights)
    sizes = [[math.prod(shape) for _, shape in shapes] for shapes in (parameters, buffers)]
    if list(map(sum, sizes)) != [num_parameters_in(paths[0]), sum(map(len, left))]:
        raise ConfigError(
            "the checkpoints do not record the names of all tensors, and only the program can "
            "build the model; let it end the run, with the rounds that are done"
        )
    state = {name: no_parameters.new_empty(shape, device="meta") for name, shape in parameters}
    parts = dict(zip(state, starmap(slice, pairwise(accumulate(sizes[0], initial=0))), strict=True))
    for (name, shape), size in zip(buffers, sizes[1], strict=True):
        if len(left[0]) < size:
            left.pop(0)
        state[name] = left[0][:size].view(tuple(shape))
        left[0] = left[0][size:]
    kept = below("kept.", StoredTensors(paths[0]))  # each worker has its own
    state |= {name: own for name, own in kept.items() if not name.startswith(KEPT_BYTES)}
    settings = (read_label(paths[0].parent).get("model") or {}).get(SETTINGS, {})
    models = re.findall(r'"([\w-]*)"', settings.get(FOLDERS, '[""]'))  # none leads out of `out`

    def values(folder: str, name: str) -> Tensor:
        part = parts[f"{folder}.{name}".removeprefix(".")]
        return read_average(paths, part, weights, as_evaluated=selection.best is not None)[0]

    try:
        with written_atomically(out) as root:
            for folder, tensors in by_folder(state, models).items():
                (root / folder).mkdir(exist_ok=True)
                write_tensors(root / folder / "model.safetensors", tensors, partial(values, folder))
    except OSError as error:
        raise OSError(f"cannot write {out}: {error}") from None


def _merge_folders(folders: Sequence[Path], out: Path, *, may_link: bool) -> None:
    """Copy the model that programs have saved; weights that differ between them are averaged."""
    first = folders[0]

    def copy(source: str, target: str) -> None:
        if may_link and source.endswith(_WEIGHT_FILES):
            link_or_copy(source, target)
        else:
            shutil.copy2(source, target)

    with written_atomically(out) as temporary:
        shutil.copytree(first, temporary, copy_function=copy, dirs_exist_ok=True)
        for file in sorted(path for path in first.rglob("*") if path.is_file()):
            copies = [folder / file.relative_to(first) for folder in folders]
            if file.suffix not in _WEIGHT_FILES or file.name == EXTRA_STATE:  # each site's own
                continue
            if all(_are_equal(file, other) for other in copies[1:]):
                continue
            if file.suffix != ".safetensors":
                raise ConfigError(
                    f"{file} differs between the workers, and only safetensors are averaged; start "
                    f"the programs again with a new --store, and they end with one average"
                )
            mean = temporary / file.relative_to(first)
            mean.unlink()  # it may be a link to the first worker's file
            save_file(_mean_of_files(copies), mean, {"format": "pt"})


def _are_equal(file: Path, other: Path) -> bool:
    return other.is_file() and (file.samefile(other) or filecmp.cmp(file, other, shallow=False))


def _mean_of_files(files: Sequence[Path]) -> dict[str, Tensor]:
    """Return the mean of float tensors, and the maximum of the others, by name."""
    states = [StoredTensors(file) for file in files]  # one tensor of each in memory at a time
    forms = [{name: (t.shape, t.dtype.is_floating_point) for name, t in s.items()} for s in states]
    mean = {}
    for file, form in zip(files, forms, strict=True):
        if form != forms[0]:
            raise CheckpointError(f"{file} is of another model than {files[0]}")
    for name, first in states[0].items():
        values = [state[name] for state in states]
        if first.is_floating_point() or first.is_complex():
            wide = torch.complex64 if first.is_complex() else torch.float64
            flat = mean_of([value.to(wide).flatten() for value in values])
            mean[name] = flat.view(first.shape).to(first.dtype)
        else:
            mean[name] = torch.stack(values).amax(dim=0)
    return mean


# --------------------------------------------------------------------------------- simulated runs


def _export_finished(run: RunFolder, out: Path, recipe: Path | None) -> Exported:
    """Export the average that the run has written at its end."""
    summary = run.summary()
    state = run.averaged_model()
    try:
        can_copy = run.exported.is_dir() and recipe is None
        engine = None if can_copy else _engine_of(run, recipe)
    except ConfigError:
        if recipe is not None:
            raise
        engine = None
    if engine is None:
        _copy_model(run, out)
    else:  # which knows the tied weights, to write each of them once
        save_model(out, engine.model, state, engine.task)
    left_out: dict[int, str] = {}
    workers = set(range(summary["workers"]))
    for event in run.events():
        if event["kind"] == "lost" and event["worker"] in workers:
            left_out[event["worker"]] = f"it was lost: {event['reason']}"
        elif event["kind"] in ("joined", "resumed") and "worker" in event:
            workers.add(event["worker"])
            left_out.pop(event["worker"], None)
    paths = dict.fromkeys(sorted(workers - left_out.keys()), run.path / "model.safetensors")
    return Exported(Selection(summary["rounds"], True, paths, left_out))


def _export_best(run: RunFolder, out: Path, recipe: Path | None) -> Exported:
    """Export the average that the run has written at its lowest held-out loss."""
    path = run.path / BEST_SIMULATED
    best, shapes = read_best(path)
    if best is None:
        raise ConfigError(NO_BEST)
    paths = dict.fromkeys(best.workers, path)
    is_final = run.is_finished and run.summary()["rounds"] == best.round
    selection = Selection(best.round, is_final, paths, is_named=True, best=best)
    if recipe is None and run.settings()["task.name"] == "program":
        _write_by_name(Selection(best.round, is_final, {0: path}), shapes[0], shapes[1], out)
        return Exported(selection, _TRAINED_ONLY)
    write_averaged([path], _with_data(_engine_of(run, recipe)), out)
    return Exported(selection)


def _copy_model(run: RunFolder, out: Path) -> None:
    with written_atomically(out) as temporary:
        if run.exported.is_dir():
            shutil.copytree(run.exported, temporary, dirs_exist_ok=True)
            if run.settings()["task.name"] == "causal_lm":  # an earlier release may have written it
                make_portable(temporary)
                if (temporary / GENERATION).is_file():
                    with suppress(ConfigError):  # a copy does not need the extra `hf`
                        add_stop_tokens(temporary, Tokenizer(temporary / TOKENIZER))
        else:
            shutil.copy(run.path / "model.safetensors", temporary)


def _export_checkpoint(run: RunFolder, out: Path, recipe: Path | None) -> Exported:
    """Export the newest checkpoint of a simulation: of a run, or in a folder of checkpoints."""
    checkpoints = run.checkpoints if run.has_begun else run.path
    checkpoint = newest_whole(checkpoints, VERSIONS)
    if checkpoint is None:
        raise ConfigError(
            f"the run in {str(run.path)!r} has not finished, and has no checkpoint: it holds no "
            f"model yet"
        )
    document = read_label(checkpoint)
    if "header" not in document:
        raise ConfigError(f"{str(run.path)!r} has a worker's checkpoints; name it worker-NNN again")
    selection = _select_simulated(checkpoint, open_for_export(document))
    paths = list(selection.paths.values())
    if recipe is not None or (run.has_begun and run.settings()["task.name"] != "program"):
        write_averaged(paths, _with_data(_engine_of(run, recipe)), out, selection.weights)
        return Exported(selection)
    shapes = [(name, shape) for name, shape, _ in document["header"]["layout"]]
    _write_by_name(selection, shapes, (), out)
    return Exported(selection, _TRAINED_ONLY)


def _select_simulated(checkpoint: Path, document: Mapping[str, Any]) -> Selection:
    """Return the workers of a simulator's checkpoint that take part, and are furthest on."""
    files = {
        int(file.stem.removeprefix(WORKER_PREFIX)): file
        for file in sorted(checkpoint.glob(f"{WORKER_GLOB}.safetensors"))
    }
    done = {}
    for worker in files:
        saved = document["places"].get(str(worker))
        if saved and saved["state"] and not saved["absence"]:
            done[worker] = saved["state"]["rounds_completed"]
    finished = document["begun"]["finished"]
    done |= dict.fromkeys(finished, document["header"]["train"]["rounds"])
    newest = max(done.values())
    if all(RECORD in StoredTensors(files[worker]) for worker in done):  # which count at any round
        done = dict.fromkeys(done, newest)
    left_out = {}
    for worker in files:
        if worker not in done:
            left_out[worker] = "it was lost"
        elif done[worker] != newest:
            left_out[worker] = f"its model is of round {done[worker]}"
    paths = {worker: file for worker, file in files.items() if worker not in left_out}
    weights = shares_among(document.get("data_weights"), paths)
    return Selection(newest, False, paths, left_out, weights)


# -------------------------------------------------------------------------------------- the model


def _engine_of(run: RunFolder, recipe: Path | None, worker: Path | None = None) -> Engine:
    """Return the run's model on the CPU. Raises `ConfigError` if it cannot be built here.

    Args:
        worker: the folder of one of its workers, which may record the settings.
    """
    if recipe is not None:
        file = find_recipe(recipe)
        return _build(read_toml(file), file.parent)
    advice = "give the run's recipe with --recipe FILE"
    stored = None if worker is None else settings_in(worker)
    delivered = run.path / DELIVERED_RECIPE
    given = json.loads(delivered.read_bytes()) if delivered.is_file() else None
    if given:
        tables = given
    elif stored is not None and stored.recipe is not None:
        tables = stored.recipe
    elif run.has_begun:
        tables = read_toml(run.path / "config.toml")
    elif stored is not None and not _has_digests(stored.configuration["task"]):
        tables = stored.configuration
    else:
        raise ConfigError(
            f"{str(run.path)!r} does not record how to build its model; {advice}, or, if programs "
            f"with `gm.join` have trained it, start them again: they save it in worker-NNN/model"
        )
    try:
        return _build(tables, run.path)
    except ConfigError as error:
        raise ConfigError(
            f"cannot build the model here ({error}); {advice}, with this machine's paths"
        ) from None


def _with_data(engine: Engine) -> Engine:
    """Return the engine, with its task prepared if normalisation statistics need its batches."""
    if engine.norm_statistics.can_be_renewed and implements(engine.task, Prepares):
        workers = engine.training.workers
        try:
            engine.task.prepare(num_workers=workers, seed=engine.seed, num_steps=NUM_BATCHES)
        except NO_DATA as error:
            engine.norm_statistics.give_up(error)
    return engine


def _has_digests(task: Mapping[str, Any]) -> bool:
    """Return whether files that the model needs are named by their content, not by their paths."""
    return any(str(value).startswith("sha256:") for value in _without_data(task).values())


def _without_data(task: Mapping[str, Any]) -> dict[str, Any]:
    is_needed = task.get("name", "text") not in _SHIPPED_DATA_WILL_DO
    return {key: value for key, value in task.items() if is_needed or key not in _OF_THE_DATA}


def _build(tables: Mapping[str, Any], base: Path) -> Engine:
    """Build a recipe's model. Its method, device and data may not be on this machine."""
    train = {key: value for key, value in tables.get("train", {}).items() if key in _OF_THE_TASK}
    task = {k: v for k, v in _without_data(tables.get("task", {})).items() if v is not None}
    needed = {
        "seed": tables.get("seed", 0),
        "task": task,
        "train": train | {"device": "cpu"},
        "method": {"name": "diloco"},
    }
    recipe = build_recipe(needed, base=base)
    built = build_task(recipe.task, recipe.train)
    return Engine(built, recipe.train, seed=recipe.seed, total_steps=1, real=True, trains=False)
