"""Sites with data of their own, and streams, in runs that end and are continued."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import gossamer as gm
from gossamer.cluster.model.selection import read_label
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.run_files import worker_folder
from gossamer.program.loaders import streams
from harnesses.joining import PATIENCE_S, coordinator_and_syncers


def train(folder, loaders, epochs, **options):
    """Return each site's examples, in order."""

    def site(worker):
        model, seen = torch.nn.Linear(1, 1), []
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        run = gm.join(address, model=model, optimizer=optimizer, worker=worker, folder=folder)
        loader = run.prepare(loaders[worker], **options)
        run.use(model, optimizer=optimizer, state={"data": loader})  # needless, and harmless
        for _ in run.epochs(epochs):
            for batch in loader:
                seen += batch.tolist()
                optimizer.zero_grad()
                model(batch[:, None] / 100).square().mean().backward()
                optimizer.step()
                run.step()
        return seen

    method, count = gm.DiLoCo(inner_steps=4), len(loaders)
    with (
        ThreadPoolExecutor(count) as threads,
        coordinator_and_syncers(folder, method, workers=count, rounds=None) as address,
    ):
        return list(threads.map(site, range(count), timeout=PATIENCE_S))


@pytest.mark.standard
@pytest.mark.slow
def test_an_epoch_is_a_pass_over_the_largest_own_dataset_and_each_site_reads_on(tmp_path, notices):
    loaders = [DataLoader(range(size), 2) for size in (10, 38, 12)]
    first = train(tmp_path, loaders, 1, shard=False)
    assert first == [[n % size for n in range(38)] for size in (10, 38, 12)]
    second = train(tmp_path, loaders[:2], 2, shard=False)
    assert second == [[n % size for n in range(38, 76)] for size in (10, 38)]
    assert not {"state_unchanged", "own_data_behind", "shards_changed"} & {*notices.codes}
    label = read_label(max(complete(worker_folder(tmp_path, 0)).values()))
    assert len(json.dumps(label["schedule"]["order"])) < 1000


class Seeking(IterableDataset):
    """An endless stream that declares an epoch, and notes where each reading begins."""

    def __init__(self):
        self.at, self.starts = 0, []

    def __len__(self):
        return 24

    def __iter__(self):
        self.starts.append(self.at)
        while True:
            self.at += 1
            yield self.at - 1

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


@pytest.mark.slow
def test_a_streams_bookmark_is_in_the_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "BOOKMARK_EVERY", 5)
    stream = Seeking()
    (first,), (second,) = (train(tmp_path, [DataLoader(stream, 2)], epochs) for epochs in (1, 2))
    assert first + second == list(range(48)) and stream.starts == [0, 20]
