"""Checks a run's verdict: its estimate for one site against a real run alone, and its cause.

    python benchmarks/verdict.py [CASE ...]

Two launched sites train a model that sleeps in its passes, so that they do not compete for cores;
only in the case "computes" it really works. The same program then runs alone, at the speed of the
faster site. The exit code is 1 unless each estimate is one figure within 15 %, and its cause right.
"""

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

EXAMPLES = 800
BATCH = 16
EPOCHS = 2
STEPS = 100
TOLERANCE = 0.15
VALIDATE_EVERY = 20


class Case(NamedTuple):
    """A run, and the cause that its verdict must name; `slowdown` is that of site 1."""

    cause: str | None
    counts_steps: bool = False
    example_s: float = 0.02
    pass_s: float = 0.0  # whatever the batch
    optimizer_s: float = 0.0
    accumulate: int = 1
    width: int = 16
    depth: int = 1
    tokens: int = 1
    validation_s: float = 0.0
    slowdown: float = 1.0
    rate: str | None = None
    options: tuple[str, ...] = ()


ANY = "any"  # the cause depends on the machine
KEEP = ("--set=train.global_batch=keep",)
CASES = {
    "equal": Case(None),
    "unequal": Case("slow_site", slowdown=2.5),
    "counts-steps": Case("undivided_batch", counts_steps=True),
    "accumulates": Case("fixed_step_time", example_s=0.01, optimizer_s=0.25, accumulate=2),
    "divided": Case(None, counts_steps=True, example_s=0.03, options=KEEP),
    "unfilled-gpu": Case("fixed_step_time", example_s=0.004, pass_s=0.2, options=KEEP),
    "validates": Case("repeated_work", counts_steps=True, validation_s=3, options=KEEP),
    "validates-more-alone": Case(None, validation_s=2),
    "slow-link": Case("slow_link", width=1024, rate="1Mbit/s"),
    "computes": Case(ANY, example_s=0, width=256, depth=24, tokens=320, options=KEEP),
}


def train(case: Case) -> None:
    """Be the program, and print the seconds from its first step to its last."""
    import torch
    from torch import nn
    from torch.utils.data import DataLoader

    import gossamer as gm

    torch.manual_seed(0)
    torch.set_num_threads(1)

    class Model(nn.Sequential):
        def forward(self, batch: torch.Tensor) -> torch.Tensor:
            time.sleep(case.pass_s + len(batch) * example_s)
            outputs: torch.Tensor = super().forward(batch.unsqueeze(1).repeat(1, case.tokens, 1))
            return outputs.mean(1)

    model = Model(*(nn.Linear(case.width, case.width) for _ in range(case.depth)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    optimizer.register_step_pre_hook(lambda *_: time.sleep(case.optimizer_s))
    run = gm.join(model=model, optimizer=optimizer, rate=case.rate)
    accumulate = run.accumulation(case.accumulate, by_epochs=not case.counts_steps)
    loader = run.prepare(DataLoader(list(torch.randn(EXAMPLES, case.width)), batch_size=BATCH))
    example_s = case.example_s * (case.slowdown if run.worker == 1 else 1)
    if case.counts_steps:
        endless = (batch for _ in range(STEPS) for batch in loader)
        batches = (next(endless) for _ in run.steps(STEPS))
    else:
        batches = (batch for _ in run.epochs(EPOCHS) for batch in loader)
    starts = []
    for number, batch in enumerate(batches, 1):
        starts.append(time.monotonic())
        loss = (model(batch) - batch).square().mean()
        loss.backward()
        if number % accumulate:
            continue
        optimizer.step()
        optimizer.zero_grad()
        if number % VALIDATE_EVERY == VALIDATE_EVERY // 2:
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
    unknown = f", not measured, as {verdict['alone_unknown']}" if verdict["alone_unknown"] else ""
    print(
        f"== {name}: together {verdict['time_s']:.1f} s; alone {alone_s:.1f} s, estimated "
        f"{verdict['alone_s']:.1f} s ({error:+.1%}){unknown}; cause: {verdict['cause']}",
        flush=True,
    )
    return abs(error) <= TOLERANCE and not unknown and case.cause in (ANY, verdict["cause"])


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
