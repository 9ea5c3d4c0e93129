"""Checks a run's verdict: its estimate for one site against a real run alone, and its cause.

    python benchmarks/verdict.py [CASE ...]

Two launched sites train with sleeping steps, so that they do not compete for cores. The same
program then runs alone, at the speed of the faster site. The exit code is 1 if an estimate is off
by more than 15 % and its range does not hold the true time, or if a cause is wrong.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

EXAMPLES = 1600
BATCH = 16
EPOCHS = 2
STEPS = 120
TOLERANCE = 0.15
VALIDATE_EVERY = 20


class Case(NamedTuple):
    """A run, and the cause that its verdict must name; `slowdown` is that of site 1."""

    cause: str | None
    counts_steps: bool = False
    example_s: float = 0.02
    step_s: float = 0.0  # whatever the batch
    validation_s: float = 0.0
    slowdown: float = 1.0
    rate: str | None = None
    options: tuple[str, ...] = ()


KEEP = ("--set=train.global_batch=keep",)
CASES = {
    "equal": Case(None),
    "unequal": Case("slow_site", slowdown=2.5),
    "counts-steps": Case("undivided_batch", counts_steps=True),
    "divided": Case(None, counts_steps=True, example_s=0.06, options=KEEP),
    "unfilled-gpu": Case(None, counts_steps=True, example_s=0.005, step_s=0.3, options=KEEP),
    "validates": Case("repeated_work", counts_steps=True, validation_s=4, options=KEEP),
    "slow-link": Case("slow_link", rate="1Mbit/s"),
}


def train(case: Case) -> None:
    """Be the program, and print the seconds from its first step to its last."""
    import torch
    from torch import nn
    from torch.utils.data import DataLoader

    import gossamer as gm

    torch.manual_seed(0)
    width = 1024 if case.rate else 16
    model = nn.Linear(width, width)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    run = gm.join(model=model, optimizer=optimizer, rate=case.rate)
    loader = run.prepare(DataLoader(list(torch.randn(EXAMPLES, width)), batch_size=BATCH))
    example_s = case.example_s * (case.slowdown if run.worker == 1 else 1)
    if case.counts_steps:
        endless = (batch for _ in range(STEPS) for batch in loader)
        batches = (next(endless) for _ in run.steps(STEPS))
    else:
        batches = (batch for _ in run.epochs(EPOCHS) for batch in loader)
    starts = []
    for batch in batches:
        starts.append(time.monotonic())
        optimizer.zero_grad()
        loss = (model(batch) - batch).square().mean()
        loss.backward()
        optimizer.step()
        due_s = starts[-1] + case.step_s + len(batch) * example_s
        time.sleep(max(0.0, due_s - time.monotonic()))
        if len(starts) % VALIDATE_EVERY == 0:
            time.sleep(case.validation_s)
        run.step(loss)
    print(time.monotonic() - starts[0])


def check(name: str, folder: Path) -> bool:
    """Run a case together and alone, print both, and return whether its verdict is right."""
    case = CASES[name]
    program = [sys.executable, str(Path(__file__).resolve()), "--train", name]
    launch = [sys.executable, "-m", "gossamer", "launch", "--workers=2", "--out=run"]
    subprocess.run([*launch, *case.options, "--", *program], cwd=folder, check=True)
    verdict = json.loads((folder / "run" / "summary.json").read_text())["verdict"]
    alone_s = float(subprocess.check_output(program, cwd=folder))
    error = verdict["alone_s"] / alone_s - 1
    least_s = verdict["alone_least_s"]
    most_s = verdict["alone_most_s"]
    print(
        f"== {name}: together {verdict['time_s']:.1f} s; alone {alone_s:.1f} s, estimated "
        f"{verdict['alone_s']:.1f} s ({error:+.1%}), between {least_s:.1f} and {most_s:.1f} s; "
        f"cause: {verdict['cause']}",
        flush=True,
    )
    is_true = abs(error) <= TOLERANCE or least_s <= alone_s <= most_s
    return is_true and verdict["cause"] == case.cause


def main(names: list[str]) -> None:
    """Check some cases, by default all."""
    wrong = []
    for name in names or CASES:
        with tempfile.TemporaryDirectory() as folder:
            if not check(name, Path(folder)):
                wrong.append(name)
    if wrong:
        sys.exit(f"wrong: {', '.join(wrong)}")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--train"]:
        train(CASES[sys.argv[2]])
    else:
        main(sys.argv[1:])
