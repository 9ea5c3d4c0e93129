"""Compares the bytes of a real run of the default method with its simulation and its announcement.

    python benchmarks/traffic.py

Two programs train on this machine for about a minute. The exit code is 1 if a kind of payload is
more than 5 % from the simulation, or the announced traffic more than 15 % from the real one.
"""

import json
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.core.units import parse_size
from gossamer.methods import RECOMMENDED
from gossamer.sim.simulate import simulate

SITES, ROUNDS, WIDTH, STEP_S = 2, 5, 384, 0.4
PAYLOAD_SHARE_LEAST = 0.001  # of all bytes; smaller kinds are headers


class TwoLayers:
    """The task of both runs."""

    def build(self) -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return model(batch).square().mean()

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.randn(1, WIDTH, generator=torch.Generator().manual_seed(SITES * step + worker))

    def eval_batches(self) -> list[Tensor]:
        return [torch.ones(1, WIDTH)]


def train_site() -> None:
    """Run one site's program."""
    task = TwoLayers()
    model = task.build()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
    with gm.join(model=model, optimizer=optimizer) as run:
        goes_on = True
        while goes_on:
            time.sleep(STEP_S - time.time() % STEP_S)  # an even pace, even on a busy machine
            optimizer.zero_grad()
            loss = task.loss(model, task.train_batch(run.worker, run.steps_completed))
            loss.backward()
            optimizer.step()
            goes_on = run.step(loss)


def real_run(folder: Path) -> tuple[dict[str, Counter[str]], str]:
    """Return the bytes of each kind that workers and syncer have sent, and the run's output."""
    command = [sys.executable, "-m", "gossamer", "launch", "--workers", str(SITES)]
    command += ["--rounds", str(ROUNDS), "--out", str(folder)]
    command += ["--", sys.executable, __file__, "--site"]
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
    sent = {"worker": Counter[str](), "syncer": Counter[str]()}
    for role, by_kind in sent.items():
        for path in folder.glob(f"{role}-*/summary.json"):
            by_kind.update(json.loads(path.read_text())["bytes_by_kind"])
    return sent, output + "".join(path.read_text() for path in folder.rglob("*.log"))


def agrees(name: str, real: float, expected: float, tolerance: float) -> bool:
    """Print a row, and return whether its two sizes agree."""
    difference = expected / max(1, real) - 1
    print(f"{name:<28}{real:>14,.0f}{expected:>14,.0f}{difference:>+10.1%}")
    return abs(difference) <= tolerance


def main() -> int:
    """Print the comparison, and return the exit code."""
    with tempfile.TemporaryDirectory() as name:
        sent, output = real_run(Path(name) / "run")
    simulated = simulate(
        method=gm.build_method(RECOMMENDED, {}),
        task=TwoLayers(),
        training=gm.Training(workers=SITES, rounds=ROUNDS, learning_rate=1e-5),
        network=gm.Network(bandwidth="1Gbit/s", latency="5ms"),
        timing=gm.Timing(step_time=STEP_S),
        as_programs=True,
    ).ledger.by_kind()
    real, results = sent["worker"] + sent["syncer"], []
    print(f"{'bytes':<28}{'real':>14}{'expected':>14}")
    for kind in sorted({*real, *simulated}):
        sizes = real[kind], simulated.get(kind, 0)
        is_payload = max(sizes) > PAYLOAD_SHARE_LEAST * real.total()
        label = f"simulated: {kind}" if is_payload else f"(header) {kind}"
        results.append(agrees(label, *sizes, 0.05) or not is_payload)
    ((site, syncer),) = {
        *re.findall(r"each site about (\S+ \w+), and the syncer (\S+ \w+)", output)
    }
    results += [
        agrees("announced: a site", sent["worker"].total() / SITES, parse_size(site), 0.15),
        agrees("announced: the syncer", sent["syncer"].total(), parse_size(syncer), 0.15),
    ]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(train_site() if "--site" in sys.argv else main())
