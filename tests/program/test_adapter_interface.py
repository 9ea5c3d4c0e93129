"""The adapter of docs/how-to/write-an-adapter.md trains a little framework."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.utils.data import DataLoader

import gossamer as gm
from harnesses.joining import coordinator
from harnesses.written_commands import ROOT

EXAMPLES, EPOCHS, BATCH = 32, 3, 2


class Trainer:
    """Learns the constant 5, and knows nothing of a run."""

    def __init__(self):
        self.model = torch.nn.ParameterList([torch.zeros(1)])
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05)
        self.loader = DataLoader(range(EXAMPLES), batch_size=BATCH)
        self.epochs, self.seen = EPOCHS, []

    def evaluate(self):
        return (self.model[0].item() - 5) ** 2, 4

    def fit(self, hooks):
        hooks.on_start(self)
        while self.epochs and not self.should_stop:
            hooks.on_epoch_start(self)
            for batch in self.loader:
                self.seen += batch.tolist()
                self.optimizer.zero_grad()
                (loss := (self.model[0] - 5).square().sum()).backward()
                self.optimizer.step()
                hooks.on_step_end(self, loss)
            hooks.on_epoch_end(self)
            self.epochs -= 1
        hooks.on_end(self)


def fit(run):
    page, names = (ROOT / "docs/how-to/write-an-adapter.md").read_text("utf-8"), {}
    exec(re.findall(r"```python\n(.*?)```", page, flags=re.DOTALL)[0], names)
    trainer, adapter = Trainer(), names["Adapter"](run)
    trainer.fit(adapter)
    assert trainer.step == EPOCHS * EXAMPLES // BATCH // run.num_workers
    return trainer, adapter.part


def test_the_written_adapter_trains_alone():
    trainer, part = fit(gm.join())
    assert trainer.seen == [*range(EXAMPLES)] * EPOCHS
    assert trainer.model[0].item() == pytest.approx(5 - 5 * 0.9**48)
    assert (part.is_leader, part.rank_share, part.position) == (True, 1, "48 steps")
    assert part.schedule.is_fixed() and not part.is_own(part.mark())


@pytest.mark.standard
def test_two_sites_of_the_written_adapter_divide_the_data_and_pool_their_losses(tmp_path):
    method = gm.LocalSGD(inner_steps=4)
    with (
        ThreadPoolExecutor(2) as pool,
        coordinator(tmp_path, method, workers=2, rounds=None, linger_s=0.0) as address,
    ):
        (first, part), (second, _) = pool.map(lambda n: fit(gm.join(address, worker=n)), (0, 1))
    assert sorted(first.seen + second.seen) == sorted([*range(EXAMPLES)] * EPOCHS)
    assert first.model[0].item() == second.model[0].item() == pytest.approx(5, abs=0.5)
    assert part.run.held_out[-1].value("loss") == pytest.approx(first.evaluate()[0])
