"""A large checkpoint: only what is loaded is read, once, and damage is found on the way."""

import json
import zlib
from pathlib import Path

import pytest
import torch

from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints, SyncerRounds
from gossamer.cluster.checkpoints.tensor_file import TENSOR_CHECKSUMS
from gossamer.cluster.checkpoints.user_state import USER_FILE
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.job import Job
from gossamer.comm.context import MethodState
from gossamer.comm.state import moments_of
from gossamer.core.files.checkpoint_folders import STATE, Damaged, read_sealed, seal
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.methods import build_method
from gossamer.training.replica import Replica
from gossamer.training.settings import Training
from harnesses.checkpoints import RUN, bytes_read, damage
from harnesses.notices import Notices
from harnesses.toy_tasks import TinyMLP

JOB = Job(build_method("diloco", {"inner_steps": 2}), TinyMLP(num_hidden=4000), Training(workers=2))
FILE = WorkerCheckpoints.file


@pytest.fixture(autouse=True)
def all_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.cluster.checkpoints.checkpoint.SMALL_BYTES", 0)


def trained(rounds: int) -> tuple[Replica, MethodState]:
    engine = JOB.build_engine()
    _, (replica,) = engine.new_replicas(1)
    engine.train(replica, rounds)
    state = JOB.method.init(replica)
    state.rounds_completed = rounds
    return replica, state


def save(root: Path, *rounds: int) -> None:
    checkpoints = WorkerCheckpoints(root, RUN)
    for number in rounds:
        checkpoints.write(Snapshot.at_boundary(*trained(number), ()))


def test_a_restart_reads_only_what_it_loads(tmp_path: Path) -> None:
    save(tmp_path, 1, 2, 3)
    expected, expected_state = trained(3)
    replica, blank = trained(1)
    vector_bytes = replica.parameters.nbytes
    checkpoints = WorkerCheckpoints(tmp_path)
    began = bytes_read()
    assert checkpoints.offer().numbers == (1, 2, 3)
    listed = bytes_read()
    assert checkpoints.load_moments(replica) == 3
    joined = bytes_read()
    torch.testing.assert_close(moments_of(replica), moments_of(expected), rtol=0, atol=0)
    state = checkpoints.load(3, replica, blank)
    resumed = bytes_read()
    assert listed - began < 0.5 * vector_bytes
    assert 2 <= (joined - listed) / vector_bytes < 2.5  # AdamW's two moments
    assert 4 <= (resumed - joined) / vector_bytes < 4.5  # and the weights and the outer momentum
    assert replica.parameters.equal(expected.parameters)
    torch.testing.assert_close(vars(state), vars(expected_state), rtol=0, atol=0)


def test_its_checksums_are_those_of_zlib(tmp_path: Path) -> None:
    save(tmp_path, 1)
    path = tmp_path / "round-000001" / FILE
    label = json.loads(path.with_name(STATE).read_bytes())
    assert label["files"] == {FILE: zlib.crc32(path.read_bytes())}
    stored = StoredTensors(path).items()
    expected = {name: zlib.crc32(values.numpy().tobytes()) for name, values in stored}
    assert label[TENSOR_CHECKSUMS] == {FILE: expected}


@pytest.mark.parametrize("has_tensor_checksums", [True, False])
@pytest.mark.parametrize("place", ["parameters", "state.momentum", "moments", "header"])
def test_damage_is_found_by_the_load_and_stays_left_out(
    tmp_path: Path, notices: Notices, place: str, has_tensor_checksums: bool
) -> None:
    save(tmp_path, 1, 2)
    folder = tmp_path / "round-000002"
    if not has_tensor_checksums:  # as up to 0.10.0
        document = read_sealed(folder)
        del document[TENSOR_CHECKSUMS]
        (folder / STATE).unlink()
        seal(folder, document)
    if place == "header":
        (folder / FILE).write_bytes((folder / FILE).read_bytes().replace(b"F32", b"I32", 1))
    else:
        damage(folder / FILE, place)
    checkpoints = WorkerCheckpoints(tmp_path)
    assert checkpoints.numbers() == (1, 2)
    with pytest.raises(Damaged, match=r"round-000002/worker\.safetensors is damaged"):
        checkpoints.load(2, *trained(1))
    assert len(notices.texts("checkpoint_damaged")) == 1
    assert checkpoints.read_damage == [folder]
    assert checkpoints.damaged() == {2} and checkpoints.offer().numbers == (1,)


def test_a_checkpoint_with_a_damaged_user_state_is_not_resumed(tmp_path: Path) -> None:
    """Its weights are whole, but would go on without their position in the data."""
    states = {"loader": [torch.zeros(8, dtype=torch.uint8)]}
    for number in (1, 2):
        snapshot = Snapshot.at_boundary(*trained(number), ()).with_user_state(states)
        WorkerCheckpoints(tmp_path, RUN).write(snapshot)
    damage(tmp_path / "round-000002" / USER_FILE, "loader")
    assert WorkerCheckpoints(tmp_path).folder_of() == tmp_path / "round-000001"
    checkpoints = WorkerCheckpoints(tmp_path)
    with pytest.raises(Damaged, match=USER_FILE):
        checkpoints.load(2, *trained(1))
    assert checkpoints.offer().numbers == (1,)


def test_a_file_that_is_cut_short_is_not_offered(tmp_path: Path) -> None:
    save(tmp_path, 1, 2)
    path = tmp_path / "round-000002" / FILE
    path.write_bytes(path.read_bytes()[:-1])
    assert WorkerCheckpoints(tmp_path).numbers() == (1,)


@pytest.mark.parametrize(("place", "source"), [("moments", 1), ("parameters", 2)])
def test_a_joiner_takes_the_newest_moments_that_are_whole(
    tmp_path: Path, place: str, source: int
) -> None:
    save(tmp_path, 1, 2)
    damage(tmp_path / "round-000002" / FILE, place)
    replica, _ = trained(3)
    assert WorkerCheckpoints(tmp_path).load_moments(replica) == source
    torch.testing.assert_close(moments_of(replica), moments_of(trained(source)[0]), rtol=0, atol=0)


def test_a_syncer_reads_only_the_fragments_that_it_still_owns(tmp_path: Path) -> None:
    method = build_method("decoupled_diloco", {"inner_steps": 4, "fragments": 4})
    replica, _ = trained(1)
    state = method.init_syncer(replica, 2)
    merges = SyncerCheckpoints(tmp_path, RUN)
    for _ in range(4):  # the later ones have links to the files of earlier ones
        merges.save(state, method.syncer_parts(state, replica.layout))
    SyncerRounds(merges).keep({1: [0, 1]})
    own, *others = method.cut(replica.layout)
    damage(tmp_path / f"merge-000000003/fragment-{others[0].index}-0.safetensors", "point")
    blank = method.init_syncer(replica, 2)
    blank.point.zero_()
    merges = SyncerCheckpoints(tmp_path, RUN)
    loaded = merges.load(blank, needed=SyncerShare(own.slices, replica.layout.numel))
    assert all(loaded.point[piece].equal(state.point[piece]) for piece in own.slices)
    assert not any(loaded.point[piece].any() for part in others for piece in part.slices)
    with pytest.raises(Damaged):
        merges.load(blank)
    SyncerRounds(merges).restore_newest()  # which must not bring the same files back
    assert merges.numbers() == (2,)
    assert merges.load(blank).point.equal(state.point)
