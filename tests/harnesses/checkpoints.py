"""Worker checkpoints of a tiny model whose parameters show their round."""

from pathlib import Path

from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.job import Job
from gossamer.comm.context import MethodState
from gossamer.core.files.checkpoint_folders import LOCK
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.methods import build_method
from gossamer.training.replica import Replica
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP

RUN = "1" * 32
JOB = Job(build_method("diloco", {"inner_steps": 2}), TinyMLP(num_hidden=4), Training(workers=2))


def trained(rounds: int) -> tuple[Replica, MethodState]:
    """A replica whose parameters all are the number of its rounds."""
    engine = JOB.build_engine()
    _, (replica,) = engine.new_replicas(1)
    engine.train(replica, 1)
    replica.parameters.fill_(rounds)
    state = JOB.method.init(replica)
    state.rounds_completed = rounds
    return replica, state


def save(root: Path, *rounds: int) -> WorkerCheckpoints:
    checkpoints = WorkerCheckpoints(root, run_id=RUN)
    for completed in rounds:
        checkpoints.save(*trained(completed))
    return checkpoints


def damage(path: Path, prefix: str) -> None:
    """Make a huge number of the first value of the largest tensor whose name begins so."""
    stored = StoredTensors(path)
    names = [name for name in stored if name.startswith(prefix)]
    name = max(names, key=lambda name: stored.form(name)[0].numel())
    with path.open("r+b") as file:
        file.seek(stored.offset(name) + 3)
        file.write(b"\x7e")


def bytes_read() -> int:
    """What this thread has read so far, from the disk or its cache."""
    return int(Path("/proc/thread-self/io").read_text("utf-8").split()[1])


def names(root: Path) -> list[str]:
    return sorted(path.name for path in root.iterdir() if path.name != LOCK)
