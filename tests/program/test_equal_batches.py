"""Under a Trainer, ranks that get equal batches alone keep them, as sequence-parallel ones must."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import gossamer as gm
from gossamer.program.loaders.comparison import sample_as_alone
from gossamer.program.loaders.rank_parts import batch_groups
from gossamer.program.loaders.user_loader import UserLoader
from harnesses.joining import PATIENCE_S, coordinator

DATA: Any = range(64)


class Stream(IterableDataset[Any]):
    def __init__(self, read: Callable[[], Any]) -> None:
        self.read = read

    def __iter__(self) -> Iterator[Any]:
        return iter(self.read())


def shuffled_by(seed: int) -> Any:
    return DataLoader(DATA, 2, shuffle=True, generator=torch.Generator().manual_seed(seed))


def seeded(seed: int, loader: Any) -> Any:
    torch.manual_seed(seed)
    return loader


EQUAL, PAIRS, APART = [0, 0, 0, 0], [0, 0, 1, 1], [0, 1, 2, 3]
LOADERS: dict[str, tuple[Callable[[int], Any], list[int]]] = {
    "plain": (lambda rank: DataLoader(DATA, 2), EQUAL),
    "one generator": (lambda rank: shuffled_by(0), EQUAL),
    "own generators": (shuffled_by, APART),
    "global seeds": (lambda rank: seeded(rank // 2, DataLoader(DATA, 2, shuffle=True)), PAIRS),
    "own datasets": (lambda rank: DataLoader(DATA[rank::4], 2), APART),
    "sampler": (lambda rank: DataLoader(DATA, sampler=DistributedSampler(DATA, 4, rank)), APART),
    "sampler of groups": (
        lambda rank: DataLoader(DATA, sampler=DistributedSampler(DATA, 2, rank % 2)),
        [0, 1, 0, 1],
    ),
    "accelerate": (
        lambda rank: prepare_data_loader(shuffled_by(0), None, 2, process_index=rank // 2),
        PAIRS,
    ),
    "dispatcher": (
        lambda rank: prepare_data_loader(
            shuffled_by(0), "cpu", 4, rank, put_on_device=True, dispatch_batches=True
        ),
        APART,
    ),
    "stream": (lambda rank: DataLoader(Stream(lambda: DATA[rank // 2 :: 2])), PAIRS),
    "random stream": (lambda rank: seeded(rank, DataLoader(Stream(lambda: torch.rand(9)))), APART),
    "opaque stream": (lambda rank: DataLoader(Stream(lambda: [None] * 9), None), APART),
}


@pytest.mark.parametrize("kind", LOADERS)
def test_ranks_are_grouped_by_the_batches_that_they_would_get(kind: str) -> None:
    make, expected = LOADERS[kind]
    samples = [sample_as_alone(UserLoader(make(rank))) for rank in range(4)]
    texts = [sample and sample.model_dump_json() for sample in samples]
    assert batch_groups(UserLoader(make(0)), lambda _: texts) == expected


def test_the_comparison_leaves_the_order_as_it_is() -> None:
    loader = shuffled_by(0)
    sample_as_alone(UserLoader(loader))
    assert torch.cat(list(loader)).equal(torch.cat(list(shuffled_by(0))))


SITE = """
import json, os, sys, torch, torch.distributed as dist, transformers, gossamer as gm
from gossamer.integrations import GossamerCallback
address, folder = sys.argv[1:]
child = os.fork()
rank, seen = int(not child), []
os.environ |= dict(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
os.environ |= dict(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")
dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)

class Model(torch.nn.Linear):
    def forward(self, n):
        seen.append(n.tolist())
        return {"loss": self.weight.sum() + self.bias.sum()}

class Trainer(transformers.Trainer):
    def get_train_dataloader(self):
        whole = torch.utils.data.DistributedSampler(self.train_dataset, num_replicas=1, rank=0)
        return torch.utils.data.DataLoader(self.train_dataset, 2, sampler=whole)

arguments = transformers.TrainingArguments(
    folder, num_train_epochs=1, per_device_train_batch_size=2, use_cpu=True, ddp_backend="gloo",
    save_strategy="no", report_to="none",
)
run = gm.join(address, site=dist.group.WORLD)
rows = [{"n": n} for n in range(12)]
Trainer(Model(1, 1), arguments, train_dataset=rows, callbacks=[GossamerCallback(run)]).train()
with open(f"{folder}/rank-{rank}.json", "w") as file:
    json.dump([seen, run.summary["samples"]], file)
os._exit(bool(child and os.wait()[1]))
"""


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
def test_both_ranks_train_each_example_in_the_same_step(tmp_path: Path) -> None:
    with coordinator(tmp_path, gm.LocalSGD(inner_steps=2), workers=1, rounds=None) as address:
        command = [sys.executable, "-c", SITE, address, str(tmp_path)]
        subprocess.run(command, check=True, timeout=PATIENCE_S)
    first, second = (json.loads((tmp_path / f"rank-{rank}.json").read_text()) for rank in range(2))
    batches, num_samples = first
    assert second[0] == batches
    assert sorted(n for batch in batches for n in batch) == list(range(12))
    assert num_samples == 12
