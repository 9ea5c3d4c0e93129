"""The room that a host's budget leaves for a Trainer's files."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from gossamer.cluster.job import Job
from gossamer.cluster.process.needs import ProgramSizes, worker_needs
from gossamer.integrations.hugging_face.output_folder import hugging_face_files
from gossamer.integrations.lightning.checkpoints import lightning_files
from gossamer.methods import build_method
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP


@pytest.mark.parametrize(
    ("limit", "patience", "most"), [(None, None, 100), (None, 3, 4), (1, 3, 2), (None, 500, 100)]
)
def test_epochs_that_early_stopping_may_spare_refuse_no_run(
    limit: int | None, patience: int | None, most: int
) -> None:
    args = SimpleNamespace(
        save_strategy="epoch",
        save_total_limit=limit,
        output_dir="out",
        save_only_model=False,
        load_best_model_at_end=True,
        metric_for_best_model="loss",
    )
    state = SimpleNamespace(num_train_epochs=100, epoch=None)
    stopping = [] if patience is None else [SimpleNamespace(early_stopping_patience=patience)]
    assert hugging_face_files(args, state, [object(), *stopping]).most == most


def test_the_best_weights_of_a_lightning_site_have_room_while_they_are_replaced() -> None:
    job = Job(build_method("diloco", {"inner_steps": 2}), TinyMLP(), Training(workers=2))
    _, (replica,) = job.build_engine().new_replicas(1)

    def records(monitor: str | None) -> int:
        saving = SimpleNamespace(
            dirpath=Path(), save_top_k=1, save_last=None, save_weights_only=False, monitor=monitor
        )
        files = lightning_files(SimpleNamespace(checkpoint_callback=saving, max_epochs=3))
        sizes = ProgramSizes(8, 16, 0, files)
        return worker_needs(job, replica, sizes, may_overlap=True, defers_last=True).records

    assert records("val_loss") - records(None) == 2 * replica.parameters.nbytes


@pytest.mark.parametrize("may_overlap", [False, True])
def test_only_a_deferred_last_checkpoint_spares_the_second_copy_of_the_weights(
    may_overlap: bool,
) -> None:
    job = Job(build_method("diloco", {"inner_steps": 2}), TinyMLP(), Training(workers=2))
    _, (replica,) = job.build_engine().new_replicas(1)
    direct, deferred = (
        worker_needs(job, replica, ProgramSizes(8, 16), may_overlap=may_overlap, defers_last=defers)
        for defers in (False, True)
    )
    assert direct.result - deferred.result == replica.parameters.nbytes
    assert deferred.memory_copy == deferred.worker_checkpoint
    assert bool(direct.memory_copy) == may_overlap
