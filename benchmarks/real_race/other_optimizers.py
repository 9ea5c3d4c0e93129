"""Two changes of a site's optimizer, on the real race's jobs: flattening, and PyTorch's Muon.

    python benchmarks/real_race/other_optimizers.py --data BANKING77 minilm

Four sites take turns in one process, each with a quarter of the batch and the held peak rate. They
are averaged exactly every 12 steps, at no cost. With AdamW they first train the job's epochs. Each
other optimizer then gets four fifths of that CPU time, over which its learning rate decays. It has
to end at a lower loss, to count as a fifth faster.

To *flatten*, a site replaces its last four steps by 1.4 times their sum, with equal singular values
in each matrix. Muon takes the hidden matrices, at AdamW's learning rate and size of updates.
"""

import argparse
import copy
import itertools
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import transformers
from race_models import score, write_work_folder
from race_runs import HOSTS, JOBS
from torch import Tensor, nn

from program import train

INTERVAL = 12
FLATTENED_STEPS = 4
FLATTENED_GAIN = 1.4
TIME_SHARE = 0.8
WARM_UP = 0.1
HOLD = 2


def with_equal_singular_values(matrix: Tensor) -> Tensor:
    """Return a matrix of the same singular vectors and Frobenius norm."""
    if len(matrix) < matrix.shape[1]:
        return with_equal_singular_values(matrix.T).T
    squares, vectors = torch.linalg.eigh(matrix.T @ matrix)
    squares = squares.clamp(min=1e-8 * float(squares.max()) + 1e-30)
    whitening = (vectors * (squares.mean() / squares).sqrt()) @ vectors.T
    return matrix @ whitening


class Site:
    """A replica with AdamW."""

    def __init__(self, model: nn.Module) -> None:
        self.model = copy.deepcopy(model).train()
        self.weights = [parameter.detach() for parameter in self.model.parameters()]
        self.optimizers = self._optimizers()

    def _optimizers(self) -> list[torch.optim.Optimizer]:
        return [torch.optim.AdamW(self.model.parameters(), fused=True)]

    def step(self, batch: Any, rate: float) -> None:
        self.model(**batch).loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        for optimizer in self.optimizers:
            optimizer.param_groups[0]["lr"] = rate
            optimizer.step()
        self.model.zero_grad()


class FlatteningSite(Site):
    """A replica that flattens the progress of AdamW."""

    _steps = 0

    def step(self, batch: Any, rate: float) -> None:
        if self._steps % FLATTENED_STEPS == 0:  # an average comes only between two such spans
            self._before = [weights.clone() for weights in self.weights]
        super().step(batch, rate)
        self._steps += 1
        if self._steps % FLATTENED_STEPS == 0:
            for weights, before in zip(self.weights, self._before, strict=True):
                progress = weights - before
                if progress.dim() == 2 and min(progress.shape) >= FLATTENED_STEPS:
                    progress = with_equal_singular_values(progress)
                torch.add(before, progress, alpha=FLATTENED_GAIN, out=weights)


class MuonSite(Site):
    """A replica with Muon for the matrices of its layers, and AdamW for the rest."""

    def _optimizers(self) -> list[torch.optim.Optimizer]:
        hidden = []
        others = []
        for name, parameter in self.model.named_parameters():
            is_hidden = parameter.dim() == 2 and (".layer." in name or ".h." in name)
            (hidden if is_hidden else others).append(parameter)
        muon = torch.optim.Muon(hidden, weight_decay=0.01, adjust_lr_fn="match_rms_adamw")
        return [muon, torch.optim.AdamW(others, fused=True)]


def batches_of(job: str, examples: list[train.Example]) -> Iterator[Any]:
    """Yield a site's batches, for any number of epochs."""
    tokenizer = train.tokenizer_of(job)
    generator = torch.Generator().manual_seed(0)
    while True:
        order = torch.randperm(len(examples), generator=generator)
        for rows in order.split(train.MICRO_BATCHES[job]):
            yield tokenizer.pad([examples[row] for row in rows], return_tensors="pt")


def average(sites: list[Site]) -> None:
    for copies in zip(*(site.weights for site in sites), strict=True):
        mean = torch.stack(copies).mean(0)
        for weights in copies:
            weights.copy_(mean)


def run(job: str, kind: type[Site], work: Path, epochs: float, cpu_s_max: float | None) -> float:
    """Train for `epochs`, or else for a site's CPU time; print a row, and return that."""
    data = work / "data"
    transformers.set_seed(0)
    model = train.first_model(job, data)
    sites = [kind(model) for _ in range(HOSTS)]
    examples = train.examples_of(job, train.tokenizer_of(job), data, "train")
    batches = batches_of(job, examples)
    steps_per_epoch = len(examples) / (HOSTS * train.MICRO_BATCHES[job])
    cpu_s = 0.0
    for step in itertools.count():
        done = cpu_s / cpu_s_max if cpu_s_max else step / (epochs * steps_per_epoch)
        if done >= 1:
            break
        rate = train.LEARNING_RATES[job] * min(done / WARM_UP, 1, HOLD * (1 - done) / (1 - WARM_UP))
        began_s = time.process_time()
        for site in sites:
            site.step(next(batches), rate)
        cpu_s += (time.process_time() - began_s) / HOSTS
        if (step + 1) % INTERVAL == 0:
            average(sites)
    average(sites)
    sites[0].model.save_pretrained(work / "model")
    result = score(job, work / "model", data)
    cells = job, kind.__name__, step, f"{cpu_s:.0f}", result["loss"], result["accuracy"]
    print("|", " | ".join(map(str, cells)), "|", flush=True)
    return cpu_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("jobs", nargs="+", choices=("minilm", "gpt2"))
    parser.add_argument("--data", type=Path, default=Path(), help="has Banking77")
    parser.add_argument("--length", type=float, default=1, help="multiplies the jobs' epochs")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print("| job | site | steps | a site's CPU seconds | loss | accuracy |")
    for job in options.jobs:
        with tempfile.TemporaryDirectory() as folder:
            work = Path(folder)
            write_work_folder([job], work, options.data)
            epochs = options.length * JOBS[job].epochs
            cpu_s = run(job, Site, work, epochs, None)
            for kind in FlatteningSite, MuonSite:
                run(job, kind, work, epochs, TIME_SHARE * cpu_s)


if __name__ == "__main__":
    main()
