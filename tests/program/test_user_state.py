"""`gm.join(state=...)`: the data of a restarted worker goes on where it was."""

import os
import random
import shutil
import subprocess
import sys
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torchdata.stateful_dataloader import StatefulDataLoader

import gossamer as gm
from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.state_copies import StateCopies
from gossamer.cluster.checkpoints.tensor_file import write_tensors
from gossamer.cluster.checkpoints.user_state import (
    USER_FILE,
    StateSource,
    decode_state,
    encode_state,
    small_copy,
    user_tensors,
)
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.errors import ConfigError
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.user_state import GlobalGenerators, UserState
from gossamer.runtime.membership.protocol import CheckpointPlan, Period
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.notices import Notices
from harnesses.polling import wait_until

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

METHOD = gm.LocalSGD(inner_steps=2)


@pytest.fixture(autouse=True)
def _end_loader_processes(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The garbage collector would wait 5 s for each."""
    made, make = [], StatefulDataLoader._get_iterator

    def noted(loader: Any) -> Any:
        made.append(make(loader))
        return made[-1]

    monkeypatch.setattr(StatefulDataLoader, "_get_iterator", noted)
    yield
    for iterator in made:
        if iterator._num_workers:
            iterator._shutdown_workers()


class Holder:
    def __init__(self, value: Any = None) -> None:
        self.value = value

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.value = state["value"]


def shuffled(seed: int = 0, **options: Any) -> Any:
    torch.manual_seed(seed)
    return StatefulDataLoader([{"n": n} for n in range(21)], 3, shuffle=True, **options)


def stream(folder: Path) -> Any:
    import datasets

    files = [folder / f"{part}.jsonl" for part in range(2)]
    for part, file in enumerate(files):
        file.write_text("".join(f'{{"n": {100 * part + n}}}\n' for n in range(9)))
    return datasets.IterableDataset.from_json(list(map(str, files)), cache_dir=str(folder))


LOADERS: dict[str, Callable[[Path], Any]] = {
    "shuffled": lambda _: shuffled(),
    "processes": lambda _: shuffled(num_workers=2),
    "stream": lambda folder: stream(folder).repeat(None),
    "loader of a stream": lambda folder: StatefulDataLoader(
        stream(folder).repeat(None), 2, num_workers=2
    ),
}


def batches(loader: Any) -> Iterator[Any]:
    while True:
        for batch in loader:
            yield torch.as_tensor(batch["n"]).tolist()


def train(address: str, loader: Any, until: Callable[[list[Any]], bool], **options: Any) -> Any:
    """Return the batches that a worker has trained on."""
    model, seen = nn.Linear(1, 1), []
    run = gm.join(address, method=METHOD, model=model, state={"data": loader}, **options)
    run.use(model)  # as the Trainers' callbacks do
    with run:
        source = batches(loader)
        while not run.over and not until(seen):
            seen.append(next(source))
            run.step()
    return seen


def state_of(**objects: Any) -> UserState:
    state = UserState(ALONE)
    state.add(objects)
    state.check()
    return state


def save(state: UserState, folder: Path) -> None:
    write_tensors(folder / USER_FILE, user_tensors(state.take()))


def test_values_come_back_with_their_types() -> None:
    state = {
        "python": random.Random(0).getstate(),
        "numpy": [np.random.RandomState(0).get_state(), np.random.PCG64(0).state, np.float32(2)],
        (1, b"key"): [b"", b"\x80", {3}, deque([(), {}], 5), Counter("aab"), float("inf"), None],
        "tensor": {"tuple": torch.arange(6).view(2, 3).T.bfloat16(), 0: torch.empty(0)},
    }
    assert repr(decode_state(encode_state(state))) == repr(state)


@pytest.mark.extended
@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.processes
def test_a_resumed_worker_reads_the_batches_of_an_uninterrupted_loop(
    kind: str, tmp_path: Path
) -> None:
    def start(steps: int) -> Any:
        loader = LOADERS[kind](tmp_path)
        return train(address, loader, lambda seen: len(seen) == steps, folder=tmp_path)

    with coordinator(tmp_path, METHOD, workers=1, rounds=12, linger_s=0.0) as address:
        # The eleventh step is in no checkpoint. The second start saves again before any step.
        seen = start(11)[:10] + start(0) + start(99)
    assert seen == list(islice(batches(LOADERS[kind](tmp_path)), 24))


@pytest.mark.extended
@pytest.mark.parametrize("has_url", [False, True])
def test_a_joiner_on_a_new_disk_has_its_own_position_and_not_its_donors(
    has_url: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    done, kinds = threading.Event(), []
    own = {"worker": 1, "folder": f"file://{tmp_path}/bucket" if has_url else "runs"}
    first, second, donors = shuffled(1), shuffled(2), shuffled(3)

    def is_copied(seen: list[Any]) -> bool:
        if len(seen) == 4:
            wait_until(lambda: any(tmp_path.glob("*.states/*/1/[0-9]*-2.safetensors")))
        return len(seen) == 4

    with (
        coordinator(tmp_path, METHOD, workers=2, rounds=10**6, linger_s=0.0) as address,
        ThreadPoolExecutor(1) as thread,
    ):
        donor = thread.submit(
            train, address, donors, lambda _: done.wait(0.02), worker=0, folder="donor"
        )
        try:
            seen = train(address, first, is_copied, **own)
            shutil.rmtree("runs")
            own["events"] = lambda kind, _: kinds.append(kind)
            seen += train(address, second, lambda seen: len(seen) == 6, **own)
        finally:
            done.set()
        donor.result(PATIENCE_S)
    assert "joined" in kinds
    assert seen == list(islice(batches(shuffled(1)), 10))


@pytest.mark.extended
@pytest.mark.parametrize("num_workers", [0, 1])
@pytest.mark.processes
def test_a_loop_that_is_under_way_goes_back_with_the_run(num_workers: int, tmp_path: Path) -> None:
    loader = shuffled(num_workers=num_workers)
    state, source = state_of(data=loader), batches(loader)
    for _ in range(2):  # the second checkpoint is of the iterator that has gone back
        next(source)
        state.stepped()
        save(state, tmp_path)
        abandoned = list(islice(source, 9))
        state.load(StateSource(tmp_path))
        assert list(islice(source, 9)) == abandoned


def test_the_coordinators_copy_has_the_small_objects_and_goes_back(
    notices: Notices, tmp_path: Path
) -> None:
    run: Any = SimpleNamespace(
        checkpoints=CheckpointPlan(), run_id="run", generation=1, rollbacks=()
    )
    run.seats = [SimpleNamespace(kept=[SimpleNamespace(rounds=[2])])]  # a milestone
    for number in range(1, 10):
        states = state_of(big=Holder(torch.ones(10**5)), small=Holder(number)).take()
        StateCopies.at_coordinator(tmp_path / "store", run, 0).keep(number, small_copy(states))
    assert len(list(tmp_path.rglob("*.safetensors"))) == 5

    def restored(round_index: int | None) -> Any:
        copy, small = (
            StateCopies.at_coordinator(tmp_path / "store", run, 0).find(round_index),
            Holder(),
        )
        state_of(big=Holder(), small=small).load(StateSource(copy=copy))
        return small.value

    assert [restored(None), restored(7)] == [9, 7]
    copies = StateCopies.at_coordinator(tmp_path / "store", run, 0)
    assert copies.find(None, after=8) and not copies.find(None, after=9)
    assert "'big'" in notices.problems[0] and "128 KiB" in notices.problems[0]
    for skip_data, expected in ((False, 2), (True, 9)):
        run.rollbacks = [SimpleNamespace(generation=2, to_round=2, skip_data=skip_data)]
        assert restored(7) == expected


def test_the_copy_of_the_checkpoint_that_was_due_last_stays_until_the_next(tmp_path: Path) -> None:
    plan = CheckpointPlan(periods=(Period(every=10),))
    copies = StateCopies(tmp_path, generation=1, rollbacks=(), plan=plan)  # none is reported yet
    for number in range(1, 20):
        copies.keep(number, f"round {number}".encode())
    assert copies.find(10) == b"round 10"
    copies.keep(20, b"round 20")
    assert copies.find(10) == b""


@pytest.mark.parametrize("is_released", [False, True])
def test_a_resize_begins_changed_shards_anew_and_keeps_other_states(
    is_released: bool, notices: Notices, tmp_path: Path
) -> None:
    for workers in (2, 4):
        sliced, own = (
            StatefulDataLoader(range(20)[::workers], shuffle=True),
            StatefulDataLoader(range(9)),
        )
        state = state_of(sliced=sliced, own=own)
        state.num_shards = workers
        if not is_released:
            state.generators = GlobalGenerators(torch.device("cpu"))
            state.generators.close()
        if workers == 2:
            list(islice(zip(sliced, own, strict=False), 7))
            save(state, tmp_path)
    state.load(StateSource(tmp_path))
    assert (sorted(map(int, sliced)), list(map(int, own))) == ([0, 4, 8, 12, 16], [7, 8])
    assert "another shard" in notices.texts("state_not_restored")[0]
    assert is_released or "4 workers in place of 2" in notices.texts("shards_changed")[0]


def test_the_position_outlasts_a_return_at_an_earlier_round(tmp_path: Path) -> None:
    """As of a fast learner with a slow donor, which is killed again before its next checkpoint."""
    checkpoints = WorkerCheckpoints(tmp_path)
    for number in (2, 8):
        os.utime(checkpoints.write(Snapshot(number, {}, {})), (number, number))
    assert checkpoints.set_aside(after=3) == checkpoints.folder_of()
    assert checkpoints.write(Snapshot(4, {}, {})) == checkpoints.folder_of()


def test_what_cannot_be_stored_is_refused_before_the_run(tmp_path: Path) -> None:
    def join(state: Any) -> None:
        with coordinator(tmp_path, METHOD, workers=1, rounds=1, linger_s=0.0) as address:
            gm.join(address, method=METHOD, model=nn.Linear(1, 1), state=state).start().finish()

    with pytest.raises(ConfigError, match="by name"):
        join(shuffled())
    with pytest.raises(ConfigError, match=r"'data'.*StatefulDataLoader.*got DataLoader"):
        join({"data": torch.utils.data.DataLoader([1])})
    with pytest.raises(ConfigError, match=r"'mix'.*\['value'\]\[1\] is of type Random"):
        join({"mix": Holder([0, random.Random()])})


@pytest.mark.processes
def test_what_cannot_be_restored_is_named(notices: Notices, tmp_path: Path) -> None:
    save(state_of(data=shuffled(num_workers=1)), tmp_path)
    with pytest.raises(ConfigError, match=f"'data'.*{tmp_path}"):
        state_of(data=shuffled()).load(StateSource(tmp_path))
    state_of(other=Holder()).load(StateSource(tmp_path))
    assert (
        len(notices.problems) == 2
        and "'data'" in notices.problems[0]
        and "'other'" in notices.problems[1]
    )


@pytest.mark.extended
@pytest.mark.processes
def test_a_stream_that_only_other_processes_read_is_warned_of(
    notices: Notices, tmp_path: Path
) -> None:
    data = stream(tmp_path)
    state = state_of(data=data)
    next(iter(torch.utils.data.DataLoader(data, num_workers=1)))
    state.stepped()
    state.take()
    assert len(notices.problems) == 1 and "StatefulDataLoader" in notices.problems[0]


@pytest.mark.extended
def test_the_stream_of_a_restarted_trainer_goes_on(notices: Notices, tmp_path: Path) -> None:
    from transformers import Trainer, TrainingArguments

    from gossamer.integrations import GossamerCallback

    seen = []

    class Noting(nn.Linear):
        def forward(self, n: Any) -> Any:
            seen.extend(n.tolist())
            return {"loss": self.weight.sum()}

    for rounds in (1, 2):
        model, data = Noting(1, 1), stream(tmp_path).repeat(None)
        with coordinator(tmp_path, METHOD, workers=1, rounds=rounds, linger_s=0.0) as address:
            run = gm.join(
                address, method=METHOD, model=model, folder=tmp_path, state={"data": data}
            )
            arguments = TrainingArguments(
                str(tmp_path), max_steps=run.num_steps, per_device_train_batch_size=1,
                save_strategy="no", report_to="none",
            )  # fmt: skip
            Trainer(model, arguments, train_dataset=data, callbacks=[GossamerCallback(run)]).train()
    assert seen == [0, 1, 3, 4]  # the Trainer had read one batch ahead
    assert "data_begins_anew" not in notices.codes


TWO_RANKS = """
import os, sys, torch, torch.distributed as dist, gossamer as gm
from torch.distributed.fsdp import fully_shard
from torchdata.stateful_dataloader import StatefulDataLoader
address, folder, start = *sys.argv[1:3], int(sys.argv[3])
rank = int(os.fork() == 0)
dist.init_process_group("gloo", f"file://{folder}/store-{start}", rank=rank, world_size=2)
torch.manual_seed(0)
model, *averages = (fully_shard(torch.nn.Linear(2, 3)) for _ in range(3))
loader, seen = StatefulDataLoader(range(100), 1 + rank), []
with gm.join(address, method=gm.LocalSGD(inner_steps=2), model=model, folder=folder,
             site=dist.group.WORLD, state={"data": loader, "average": averages[start]}) as run:
    assert averages[start].weight.full_tensor().equal(averages[0].weight.full_tensor())
    for _, batch in zip(range(2), loader):
        seen += batch.tolist()
        run.step()
assert seen == list(range(start * len(seen), (start + 1) * len(seen))), seen
os._exit(0 if rank else os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
def test_each_rank_has_its_own_and_another_number_of_ranks_is_named(
    notices: Notices, tmp_path: Path
) -> None:
    for start in range(2):
        with coordinator(tmp_path, METHOD, workers=1, rounds=1 + start, linger_s=0.0) as address:
            command = [sys.executable, "-c", TWO_RANKS, address, str(tmp_path), str(start)]
            subprocess.run(command, check=True)
    state_of(data=Holder()).load(StateSource(tmp_path / "worker-000/round-000002"))
    assert "'data'" in notices.problems[-1] and "from 2 to 1" in notices.problems[-1]
