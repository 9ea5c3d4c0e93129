"""A Lightning site saves at SIGTERM, although Lightning has a handler of its own."""

import subprocess
import sys
from pathlib import Path

import pytest

import gossamer as gm
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from harnesses.joining import PATIENCE_S, coordinator

pytestmark = [pytest.mark.extended, pytest.mark.processes]

SITE = """
import signal, sys, time, torch, pytorch_lightning as pl, gossamer as gm
from gossamer.integrations import LightningCallback
address, folder, handler = sys.argv[1:]
if handler == "own":
    signal.signal(signal.SIGTERM, lambda *_: print("handled"))

def is_watched():
    return signal.SIGTERM in run._watchdog._signals.taken

class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        if self.global_step == 9:
            signal.raise_signal(signal.SIGTERM)
            while is_watched() and "SIGTERM" not in str(run.network.process.stop_reason):
                time.sleep(0.05)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

run = gm.join(address, folder=folder, checkpoint_every=100)
pl.Trainer(
    accelerator="cpu", max_steps=80, logger=False, enable_checkpointing=False,
    enable_progress_bar=False, callbacks=[LightningCallback(run)],
).fit(Model(), torch.utils.data.DataLoader(torch.ones(80, 1)))
"""


def signalled(folder: Path, handler: str) -> tuple[subprocess.CompletedProcess[str], list[int]]:
    """Signal a site in its third round; return its process, and the saved rounds."""
    method = gm.DiLoCo(inner_steps=4)
    with coordinator(folder, method, workers=1, rounds=20, linger_s=0.0) as address:
        command = [sys.executable, "-c", SITE, address, str(folder), handler]
        site = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=PATIENCE_S
        )
    return site, list(WorkerCheckpoints(folder / "worker-000").numbers())


def test_a_lightning_site_completes_its_round_and_saves_it(tmp_path: Path) -> None:
    site, saved = signalled(tmp_path, "none")
    assert max(saved, default=0) == 3, site.stderr


def test_a_programs_own_handler_stays(tmp_path: Path) -> None:
    site, _ = signalled(tmp_path, "own")
    assert "handled" in site.stdout, site.stderr
