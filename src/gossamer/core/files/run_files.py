"""The names of the files and folders in a run's folder.

RUN/summary.json                    the figures of the finished run
RUN/model/, RUN/report.html         its model and its page; see `gossamer.launch.results`
RUN/checkpoints/round-NNNNNN/       a checkpoint of a simulated run
RUN/worker-NNN/round-NNNNNN/        a checkpoint of a worker in a cluster
RUN/worker-NNN/final.safetensors    the worker's model after the last round; that of a large
                                    program refers to the tensors in model/
RUN/worker-NNN/model/               a program's model; last_merge/ has that of its loop's end, if
                                    the program has changed its weights afterwards
RUN/worker-NNN/summary.json         the figures of the finished worker
RUN/syncer-NNN/                     a syncer's checkpoints and summary
RUN/syncer-NNN/round-NNNNNN/        a merge that it keeps for rollbacks
RUN/delivered/worker-NNN/           at the coordinator: the models of a finished or stopped run
RUN/delivered/best/worker-NNN/      those of its best round, if that is an earlier one
RUN/worker-NNN/best.json            names the best round; a launched recipe also has RUN/best.json
RUN/best.safetensors                the best model of a simulated run
RUN/*/rollbacks.json                the run's rollbacks; abandoned-generation-N/ has what they undid

Stored runs have these names, so a change needs a migration.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

SUMMARY = "summary.json"
STORE_FILE = "coordinator.sqlite"
MODEL = "model"
MODEL_LISTING = ".model-files.json"  # tells the `model/` that a launcher wrote from a user's
REPORT = "report.html"
FINAL = "final.safetensors"
TAPE = "tape.jsonl"
# A model's subfolders, and prefixes.
OUTSIDE_MODEL = "outside_model"
EMA_WEIGHTS = "ema_weights"
EMA_STEPS = "ema_weights_steps"  # the kept tensor that counts an EMA's updates
# The beginnings of names in `Replica.kept` whose tensors are bytes, and no part of a model.
KEPT_EXTRA_STATE = "extra state:"
KEPT_ZEROS = "zeros:"
KEPT_BYTES = (KEPT_EXTRA_STATE, KEPT_ZEROS)
TEMPLATE = "template"  # see `gossamer.cluster.model.pretrained`
PROGRAM_MODEL = "model"  # in the folder of a worker with `gm.join`
UNREVISED_MODEL = "last_merge"  # beside it; see `gossamer.cluster.model.results`
REVISED = "revised"  # the key in the summary of a worker that has both
REVISED_ELSEWHERE = "revised_elsewhere"  # likewise, of one whose program leaves that to another
CHANGED_BY_HOOKS = "changed_by_hooks"  # likewise, if a Trainer's last hooks have set the weights
BEST: Final = "best"
BEST_RECORD = "best.json"
BEST_SIMULATED = "best.safetensors"
TRAINER_BEST = "trainer-best-1.safetensors"  # see `gossamer.program.trainer_best`
UPDATE_LOG = ".updates-1"
NEEDS = ".needs.json"  # this and the next: see `gossamer.cluster.checkpoints.disk_room`
RESERVED = ".reserved"
SITE_FILE_NOTE = ".site-file"  # has the path of the file that `gossamer start` was given
DELIVERED = "delivered"
FETCHED_BEST = "fetched-best"  # the best round, if a launcher has taken it from a host
DELIVERED_RECIPE = "recipe-1.json"  # beside fetched workers' folders; the number is its version

WORKER_PREFIX = "worker-"
SYNCER_PREFIX = "syncer-"
ROUND_PREFIX = "round-"
WORKER_GLOB = f"{WORKER_PREFIX}*"
SYNCER_GLOB = f"{SYNCER_PREFIX}*"


def folders_here(run: Path) -> list[Path]:
    """Return a run's folder, and its others on this machine.

    On a host of `launch --hosts` each node has its own, below the folder that a variable names.
    """
    host = os.environ.get("GOSSAMER_HOST_RUN")
    nodes = sorted(Path(host).glob("*/run")) if host else []
    return [run, *(folder for folder in nodes if folder.resolve() != run.resolve())]


def site_file_of(run: Path) -> Path | None:
    """Return the site file with which a run's folder was started, if it is still there."""
    with suppress(OSError, ValueError):
        if (path := Path((run / SITE_FILE_NOTE).read_text("utf-8"))).is_file():
            return path
    return None


def worker_name(worker: int) -> str:
    """Return the name of a worker's folder."""
    return f"{WORKER_PREFIX}{worker:03d}"


def worker_folder(run: Path, worker: int) -> Path:
    """Return the folder of a worker's files."""
    return run / worker_name(worker)


def syncer_folder(run: Path, index: int) -> Path:
    """Return the folder of a syncer's files; `index` starts at 0."""
    return run / f"{SYNCER_PREFIX}{index:03d}"


def round_name(round_index: int) -> str:
    """Return the name of the folder of a round's checkpoint."""
    return f"{ROUND_PREFIX}{round_index:06d}"


def round_of(checkpoint: Path) -> int:
    """Return the round in the name of a checkpoint's folder."""
    return int(checkpoint.name.removeprefix(ROUND_PREFIX))
