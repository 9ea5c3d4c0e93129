"""The choice of the workers' files that are a run's model.

A finished run's model is the result that its sound workers have written
(`cluster.process.ending.ending`), or that of all if none is sound. Programs' results are equal, and
a recipe's are averaged. A *revised* result, with weights that the first site's program has set
after its loop, counts alone. An unfinished run's model is the mean of the newest whole checkpoints.
An export of a named round ignores a Trainer's best checkpoint and a revision.

Folders also keep what the run has left behind: results of workers that took no part in its later
rounds, checkpoints from before it went back, and averages that the others have repeated. Only this
module decides which files count, in a folder, in a bucket and on SSH hosts.
"""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from gossamer.cluster.checkpoints.abandoned import newest_record, records_in, records_of_stores
from gossamer.cluster.checkpoints.checkpoint import ANCHORED, SHARED_MODEL
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.model.best_record import best_in
from gossamer.cluster.model.results import read_summary
from gossamer.comm.mixing.data_weights import shares_among
from gossamer.core.files.checkpoint_folders import STATE, check_versions, complete, read_sealed
from gossamer.core.files.run_files import (
    DELIVERED,
    FINAL,
    PROGRAM_MODEL,
    REVISED,
    UNREVISED_MODEL,
    WORKER_GLOB,
    WORKER_PREFIX,
    worker_name,
)
from gossamer.errors import CheckpointError, ConfigError
from gossamer.notices import notify
from gossamer.runtime.membership.lineage import is_abandoned
from gossamer.runtime.membership.protocol import BestRound, Rollback
from gossamer.runtime.membership.records import MemberRecord, rounds_to_resume_from
from gossamer.stored.checkpoints import VERSIONS, open_checkpoint
from gossamer.stored.runs import summary_generation

Which = int | Literal["best"] | None
"""The round to export; None: the newest."""


class NoModel(ConfigError):
    """Raised if a folder has no whole model that still counts."""


@dataclass(frozen=True)
class SavedModel:
    """A worker's model on disk: its final result, or the model in a checkpoint.

    Args:
        path: the file with its vectors, or the folder that a program's model was saved to.
        rounds: completed by then; None for a result without its summary.
        generation: None if the files do not record it.
        left_out: workers without which an average of that round was repeated.
        failure: why the worker considers its result spoilt.
        data_weights: the shares of all workers' own data by then, if the run has any.
        is_anchored: it is a learner's checkpoint that goes with the others' of any round.
        is_revised: its program has changed the weights after its loop; see `write_revised`.
    """

    worker: int
    path: Path
    rounds: int | None
    is_final: bool = False
    run_id: str | None = None
    generation: int | None = None
    left_out: tuple[int, ...] = ()
    failure: str | None = None
    data_weights: tuple[float, ...] = ()
    is_anchored: bool = False
    is_revised: bool = False


@dataclass(frozen=True)
class Selection:
    """The models to average: of one round, or each learner's newest.

    Args:
        rounds: None if the files do not record them.
        is_final: the workers had finished the run.
        paths: the path of each model, by worker.
        left_out: why each other worker is not among them.
        weights: of the models in their average, in the order of `paths`; None: equal.
        is_named: the round was asked for, and may not be the newest.
        best: the round's record, if the best one was asked for.
        is_revised: it is the one model whose program has changed the weights after its loop.
    """

    rounds: int | None
    is_final: bool
    paths: Mapping[int, Path]
    left_out: Mapping[int, str] = field(default_factory=dict)
    weights: Sequence[float] | None = None
    is_named: bool = False
    best: BestRound | None = None
    is_revised: bool = False
    generation: int | None = None

    def used_line(self) -> str:
        """Return which round and workers are used, in words."""
        noun = "worker" if len(self.paths) == 1 else "workers"
        workers = f"{noun} {', '.join(map(str, self.paths))}"
        if self.rounds is None:
            return f"the results of {workers}, whose round is unknown without their summary.json"
        state = "the end of the run" if self.is_final else "the run has not finished"
        if self.is_revised:
            state += ", with the weights that its program has set after its loop"
        elif self.is_final and any("best" in read_summary(p.parent) for p in self.paths.values()):
            state += ", with its Trainers' best model"
        if self.best is not None:
            whose = " in training, which is not this model's" if self.best.replica else ""
            state = f"the best saved round: held-out loss {self.best.loss:.4g}{whose}"
        elif self.is_named and not self.is_final:
            state = "a checkpoint"
        return f"round {self.rounds} ({state}), from {workers}"

    def left_out_lines(self) -> list[str]:
        """Return a line for each worker that is left out."""
        return [f"worker {w} is left out: {why}" for w, why in sorted(self.left_out.items())]


def worker_folders_of(run: Path) -> dict[int, Path]:
    """Return the folders `worker-NNN` in a run's folder by index, or that folder if it is one."""
    for paths in (sorted(run.glob(WORKER_GLOB)), [run.resolve()]):
        numbers = {path: path.name.removeprefix(WORKER_PREFIX) for path in paths if path.is_dir()}
        found = {int(n): p for p, n in numbers.items() if n != p.name and n.isdecimal()}
        if found:
            return found
    return {}


def result_in(run: Path) -> str:
    """Return the name of the trained model in the workers' folders of a run."""
    has_models = any((own / PROGRAM_MODEL).is_dir() for own in worker_folders_of(run).values())
    return PROGRAM_MODEL if has_models else FINAL


def newest_in(run: Path) -> tuple[int, ...]:
    """Return a key that is highest for the folder with a run's newest model; empty without any."""
    folders = worker_folders_of(run).items()
    result = result_in(run)
    models = (model for worker, own in folders for model in _saved_in(own, worker, result))
    return max(map(_recency, models), default=())


def _recency(model: SavedModel | Selection) -> tuple[int, ...]:
    return model.generation or 0, model.rounds or 0, model.is_final, model.is_revised


def newest_folder(run: Path) -> Path:
    """Return a run's `delivered/` or its own folder, whichever has the newer labels.

    The former wins a tie: it has all sites' models, and the folders beside it may be only some.
    """
    return max((run / DELIVERED, run), key=newest_in) if (run / DELIVERED).is_dir() else run


def select_newest(run: Path, *, is_valid: Callable[[SavedModel], bool] | None = None) -> Selection:
    """Return the newest whole model in a run's folder or its `delivered/`; see `select_models`."""
    first = newest_folder(run)
    other = run / DELIVERED if first == run else run

    def select(folder: Path) -> Selection:
        return select_models(folder, result=result_in(folder), is_valid=is_valid)

    if not (other_labels := newest_in(other)):
        return select(first)
    try:
        selection = select(first)
    except NoModel:  # its models are damaged, or a rollback has abandoned them
        return select(other)
    if _recency(selection) < other_labels:
        with suppress(NoModel):
            return max(selection, select(other), key=_recency)
    return selection


def select_models(
    run: Path,
    *,
    result: str | None = FINAL,
    run_id: str | None = None,
    is_valid: Callable[[SavedModel], bool] | None = None,
    which: Which = None,
) -> Selection:
    """Return the models in the workers' folders that make up the newest model of their run.

    These are of the newest generation. If its newest round is the last of the run, they are the
    results of the workers that finished it. Otherwise they are the checkpoints that a resumed run
    would continue from. Damaged checkpoints are skipped with a warning.

    Args:
        result: the name of the trained model in a worker's folder; None: only checkpoints count.
        run_id: the id of the run; None: the folders must all be of one.
        is_valid: fetches and checks a chosen model, if the folders have only its label.
        which: another round than the newest.

    Raises `NoModel`, or another `ConfigError` if there are several runs.
    """
    folders = worker_folders_of(run)
    is_valid = is_valid or _is_valid
    models = [m for worker, folder in folders.items() for m in _saved_in(folder, worker, result)]
    if run_id is None:
        models = _of_one_run(run, models, is_valid)
    of_run = run_id or next((model.run_id for model in models if model.run_id), None)
    home = next((own.parent for own in folders.values()), run)
    stores = records_of_stores(home) if run_id is None else []
    back, record = newest_record([*records_in(home), *stores], of_run)
    # A Trainer's best model is of no round. With data weights nobody has evaluated it.
    picked = [m for m in models if m.is_final and "best" in read_summary(m.path.parent)]
    is_picked = any(not m.data_weights and m in _choose(models) for m in picked)
    picked_is_wanted = which == "best" and is_picked
    if which is not None and not picked_is_wanted:
        models = _before_revisions([model for model in models if model not in picked])
        live = [m for m in models if not is_abandoned(back, m.generation or 0, m.rounds or 0)]
        final_round = max((m.rounds or 0 for m in live if m.is_final), default=0)
        wanted = which if isinstance(which, int) else best_in(home, of_run, final_round)
        return _select_round(live, wanted, folders, is_valid)
    abandoned = [model for model in models if back and not _follows(model, back[-1])]
    models = [model for model in models if model not in abandoned]
    verified: set[SavedModel] = set()  # membership tests only
    while chosen := _choose([m for m in models if run_id is None or m.run_id in (run_id, None)]):
        # Only now, as reading all checkpoints of a large model takes minutes.
        damaged = [model for model in chosen if model not in verified and not is_valid(model)]
        if not damaged:
            paths = {model.worker: model.path for model in chosen}
            merged = {m.worker for m in models if m.is_final and m.rounds == chosen[0].rounds}
            replaced = merged if chosen[0].is_revised else set()
            left_out = {
                worker: _why_left_out([m for m in models if m.worker == worker], chosen)
                for worker in folders
                if worker not in paths and worker not in replaced
            }
            for worker in {m.worker for m in abandoned} - {m.worker for m in models}:
                to_round = back[-1].to_round
                left_out[worker] = f"it has no model since the rollback to round {to_round}"
            if back and (chosen[0].generation or 0) < back[-1].generation:
                text = f"the run went back to round {back[-1].to_round}, as {record} records"
                notify("rolled_back", text, severity="info")
            weights = shares_among(chosen[0].data_weights or None, paths)
            rounds = max(chosen, key=lambda model: model.rounds or 0).rounds
            first = chosen[0]
            selection = Selection(rounds, first.is_final, paths, left_out, weights)
            return replace(selection, is_revised=first.is_revised, generation=first.generation)
        verified.update(chosen)
        models = [model for model in models if model not in damaged]
    if abandoned:
        raise NoModel(
            f"the run went back to round {back[-1].to_round}, as {record} records, and {run} has "
            f"no model of that round or from afterwards; use the folder of worker "
            f"{back[-1].workers[0]}"
        )
    no_result = "" if result is None else f"no worker-NNN/{result}, and "
    raise NoModel(
        f"{run} has {no_result}no checkpoint of a worker; if the workers ran on "
        f"other machines, copy their folders to it"
    )


def _before_revisions(models: Iterable[SavedModel]) -> list[SavedModel]:
    """Return the models as they were before any revision, if those are here."""
    found = []
    for model in models:
        if not model.is_revised:
            found.append(model)
            continue
        path = model.path.with_name(UNREVISED_MODEL)
        if path.is_dir():
            found.append(replace(model, path=path, is_revised=False))
    return found


def _select_round(
    models: Sequence[SavedModel],
    wanted: int | BestRound,
    workers: Iterable[int],
    is_valid: Callable[[SavedModel], bool],
) -> Selection:
    """Return the models of one round. Raises `ConfigError` if there are none."""
    best = None if isinstance(wanted, int) else wanted
    number = wanted if isinstance(wanted, int) else wanted.round
    workers = set(best.workers if best else workers)
    chosen = _choose([m for m in models if m.rounds == number and m.worker in workers])
    paths = {model.worker: model.path for model in chosen if is_valid(model)}
    if not paths:
        others = sorted({model.rounds for model in models if model.rounds} - {number})
        remark = ", the best," if best else ""
        raise ConfigError(
            f"no whole model of round {number}{remark} is here; --round "
            f"can be {', '.join(map(str, others[-20:])) or 'none yet'}"
        )
    left_out = dict.fromkeys(workers - paths.keys(), f"its model of round {number} is not here")
    is_common = chosen[0].is_final or SHARED_MODEL in read_label(chosen[0].path.parent)
    own_shares = () if is_common else chosen[0].data_weights
    for worker, share in enumerate(own_shares):
        if share and worker not in paths:
            left_out[worker] = (
                f"its model of round {number} is not here. With gossip the others' "
                f"may be poor on its data; if you can, add its folder and export a common round"
            )
    weights = shares_among(chosen[0].data_weights or None, paths)
    return Selection(number, chosen[0].is_final, paths, left_out, weights, is_named=True, best=best)


def _follows(model: SavedModel, back: Rollback) -> bool:
    """Return whether a model is one that a rollback went to, or from after it."""
    is_target = model.rounds == back.to_round and model.worker in back.workers
    is_later = (model.generation or 0) >= back.generation
    return (is_target and not model.is_final) or is_later


def read_label(checkpoint: Path) -> dict[str, Any]:
    """Return a checkpoint's `state.json` without verifying anything; empty if it is unreadable."""
    try:
        label = json.loads((checkpoint / STATE).read_bytes())
    except OSError, ValueError:
        return {}
    return open_checkpoint(label) if isinstance(label, dict) else {}


def _saved_in(folder: Path, worker: int, result: str | None) -> list[SavedModel]:
    """Return the checkpoints and the result in a worker's folder."""
    checkpoints = complete(folder)
    models = []
    check_versions(checkpoints.values(), VERSIONS)
    for rounds, checkpoint in checkpoints.items():
        label = read_label(checkpoint)
        model = SavedModel(
            worker,
            checkpoint / WorkerCheckpoints.file,
            rounds,
            run_id=label.get("run_id"),
            generation=label.get("generation", 0),
            left_out=tuple(label.get("left_out", ())),
            data_weights=tuple(label.get("data_weights") or ()),
            is_anchored=ANCHORED in label,
        )
        if label or _is_valid(model):  # which warns of the damage
            models.append(model)
    if result is not None and (folder / result).exists():
        summary = read_summary(folder)
        own = [m.generation or 0 for m in models if m.run_id == summary.get("run_id")]
        final = SavedModel(
            worker,
            folder / result,
            summary.get("rounds_completed"),
            is_final=True,
            run_id=summary.get("run_id"),
            generation=summary_generation(summary, own),
            left_out=tuple(summary.get("left_out", ())),
            failure=summary.get("failure"),
            data_weights=tuple(summary.get("data_weights") or ()),
            is_revised=bool(summary.get(REVISED)),
        )
        models.append(final)
    return models


def _is_valid(model: SavedModel) -> bool:
    return model.is_final or is_whole(model.path.parent)  # results have no checksums


def is_whole(checkpoint: Path) -> bool:
    """Return whether a checkpoint matches its checksums, and warn if not."""
    try:
        read_sealed(checkpoint)
    except CheckpointError as error:
        notify("checkpoint_damaged", f"{error}; this checkpoint is left out")
        return False
    return True


def _of_one_run(
    run: Path, models: list[SavedModel], is_valid: Callable[[SavedModel], bool]
) -> list[SavedModel]:
    """Return the models. Raises `ConfigError` if they are of several runs."""

    def workers_by_run(models: Iterable[SavedModel]) -> dict[str, set[int]]:
        found: dict[str, set[int]] = {}
        for model in models:
            if model.run_id is not None:
                found.setdefault(model.run_id, set()).add(model.worker)
        return found

    if len(workers_by_run(models)) > 1:
        models = [model for model in models if is_valid(model)]  # the damage may be in an id
    runs = workers_by_run(models)
    if len(runs) > 1:
        each = "; ".join(
            f"run {run_id[:8]} in {', '.join(map(worker_name, sorted(workers)))}"
            for run_id, workers in runs.items()
        )
        raise ConfigError(
            f"{run} has files of {len(runs)} runs, which are not averaged: {each}; move those of "
            f"the other runs away"
        )
    return models


def _choose(models: Sequence[SavedModel]) -> list[SavedModel]:
    """Return the models to average, by worker; none if there is none."""
    known = [model for model in models if model.rounds is not None]
    if not known:
        return list(models)
    newest = max(model.generation or 0 for model in known)
    known = [model for model in known if model.generation in (newest, None)]
    stale = {(model.rounds, worker) for model in known for worker in model.left_out}
    known = [model for model in known if (model.rounds, model.worker) not in stale]
    last = max((model.rounds or 0 for model in known), default=0)
    if finals := [model for model in known if model.is_final and model.rounds == last]:
        if all(model.failure for model in finals):
            notify("no_sound_result", f"no worker has a sound result: {finals[0].failure}")
        sound = [model for model in finals if not model.failure] or finals
        return [model for model in sound if model.is_revised][:1] or sound
    checkpoints = [model for model in known if not model.is_final]
    records = {model.worker: MemberRecord(model.worker, "worker") for model in checkpoints}
    for model in checkpoints:
        records[model.worker].checkpoint_rounds += (model.rounds or 0,)
    in_step = not all(model.is_anchored for model in checkpoints)
    rounds = rounds_to_resume_from(records.values(), num_rounds=last, in_step=in_step) or {}
    return [model for model in checkpoints if rounds.get(model.worker) == model.rounds]


def _why_left_out(own: Sequence[SavedModel], chosen: Sequence[SavedModel]) -> str:
    """Return why none of a worker's models is among the chosen ones."""
    used = chosen[0]
    if not own:
        return "its folder has no result and no whole checkpoint"
    if all(used.run_id is not None and m.run_id not in (None, used.run_id) for m in own):
        return "its files are of another run"
    known = [model for model in own if model.rounds is not None]
    if not known:
        return "its result has no summary.json, which records its round"
    newest = max(known, key=lambda m: (m.generation or 0, m.rounds, m.is_final))
    if newest.rounds != used.rounds:
        return f"its newest model is of round {newest.rounds}"
    if newest.failure:
        return newest.failure
    if newest.generation is not None and newest.generation < (used.generation or 0):
        return "its model is from before the run went back to a checkpoint"
    if any(newest.worker in model.left_out for model in chosen):
        return "the others have repeated the last average without it"
    return "it has not finished"
