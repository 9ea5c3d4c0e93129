"""A state that is lent has all of the lender's that a worker needs."""

from pathlib import Path

import torch

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.process.state_source import load_from_bucket
from gossamer.cluster.process.syncers.syncer_model import replica_of
from gossamer.methods import DecoupledDiLoCo
from gossamer.runtime.transfer.syncer_link import remainder_of, with_remainder
from gossamer.training.layout import ParameterLayout, Slot
from gossamer.training.replica import Replica

METHOD = DecoupledDiLoCo()


def replica_at(step: int) -> Replica:
    layout = ParameterLayout((Slot("weight", (10_000,), 0, torch.float32, decay=False),))
    replica = replica_of(layout, torch.full((10_000,), float(step)))
    replica.buffers, replica.counters = torch.full((3,), step / 2), torch.tensor([step])
    replica.steps_completed, replica.schedule = step, {"order": [[0, step]]}
    replica.kept = {"scale": torch.tensor([step / 4])}
    return replica


def test_a_programs_own_folder_is_copied_to_the_runs_bucket(tmp_path: Path) -> None:
    started = WorkerEnvironment(folder=f"/runs/one -> file://{tmp_path}")
    for own, folder in ((None, "/runs/one"), ("mine", "mine")):
        assert Home.of(str(started.folder_for(own))) == Home(Path(folder), f"file://{tmp_path}")


def test_syncers_and_bucket_lend_buffers_schedule_and_data_position(tmp_path: Path) -> None:
    lender, of_syncer, of_bucket = replica_at(40), replica_at(0), replica_at(0)
    state = METHOD.init(lender)
    state.rounds_completed = 4
    remainder = remainder_of(lender, state)
    assert remainder.nbytes < lender.parameters.nbytes / 10
    assert with_remainder(remainder, of_syncer, METHOD.init(of_syncer)).rounds_completed == 4
    WorkerCheckpoints(tmp_path / "theirs", "run").save(lender, state)
    theirs = Home(tmp_path / "lent", f"file://{tmp_path}/theirs")
    assert load_from_bucket(theirs, 4, of_bucket, METHOD.init(of_bucket)).rounds_completed == 4
    assert torch.equal(of_bucket.parameters, lender.parameters) and not theirs.folder.exists()
    for own in (of_syncer, of_bucket):
        assert (own.buffers.tolist(), own.counters.item(), own.kept["scale"]) == ([20] * 3, 40, 10)
        assert (own.steps_completed, own.schedule) == (40, {"order": [[0, 40]]})
