"""The timed parts: programs with Llamas of real shapes, alone and as sites, one after the other."""

import json
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from gpu_runs.figures import figures_of, table
from gpu_runs.programs.shapes import SHAPES
from gpu_runs.runner import Job, Record, Runner
from gpu_runs.text import write_tokens

ATTACH = ("--attach",)


@dataclass(frozen=True)
class Sizes:
    """The user's choices in place of a comparison's own; the fields are options of `gpu.py`."""

    shape: str | None
    steps: int | None
    epochs: float
    rate: str | None


@dataclass(frozen=True)
class Comparison:
    """One program in several runs, of which the first is alone.

    Args:
        runs: by their names; their `program` holds only the arguments in which they differ.
        batch: the sequences in a micro-batch, their tokens, and the micro-batches in a step.
    """

    program: Sequence[str]
    runs: dict[str, Job]
    shape: str
    steps: int
    batch: tuple[int, int, int]
    reads_text: bool = False


def _system(method: str) -> Job:
    return Job((), sites=2, options=[f"--method={method}"])


COMPARISONS = {
    "trainer": Comparison(
        ["trainer.py"],
        {
            "alone": Job(["--save"]),  # a run writes its model itself
            "dense": Job((), sites=1, options=ATTACH),
            "partial": Job((), sites=1, options=ATTACH, rate="500Mbit/s"),
            "streamed": Job(["--free-gb=80"], sites=1, options=ATTACH, rate="500Mbit/s"),
        },
        shape="1b",
        steps=300,
        batch=(4, 2048, 1),
    ),
    "lora": Comparison(
        ["trainer.py", "--lora=16"],
        {"lora_alone": Job(["--save"]), "lora_site": Job((), sites=1, options=ATTACH)},
        shape="8b",
        steps=120,
        batch=(1, 2048, 1),
    ),
    "sites": Comparison(
        ["trainer.py", "--learning-rate=6e-4", "--evaluate"],
        {
            "one_machine": Job(["--save"]),
            "four_sites": Job((), sites=4, options=ATTACH, rate="1Gbit/s"),
        },
        shape="123m",
        steps=400,
        batch=(8, 1024, 4),
        reads_text=True,
    ),
    "systems": Comparison(
        ["llama_loop.py"],
        {
            "loop": Job(()),
            "factored_gossip": _system("factored_gossip-auto"),
            "gasloc": _system("gasloc-auto"),
            "local_mixvr": replace(_system("local_mixvr-stable:inner_steps=12"), program=["--sgd"]),
        },
        shape="1b",
        steps=48,
        batch=(2, 2048, 1),
    ),
}
GROUPS = {name: tuple(comparison.runs) for name, comparison in COMPARISONS.items()}
NAMES = tuple(name for names in GROUPS.values() for name in names)

# On a CPU, steps are paced, or a run would end before its first merges.
REHEARSAL = {"shape": "tiny", "batch": (1, 16, 1), "steps": 100}
REHEARSAL_PACE_S = 0.05
REHEARSAL_RATE = "1Mbit/s"


def measure(runner: Runner, names: Sequence[str], sizes: Sizes) -> bool:
    """Run the named parts, and print each comparison's table. Return whether all have ended."""
    have_ended = True
    for comparison in COMPARISONS.values():
        if chosen := [name for name in comparison.runs if name in names]:
            with tempfile.TemporaryDirectory(prefix="gossamer-gpu-") as folder:
                columns = _compare(runner, comparison, chosen, sizes, Path(folder))
            have_ended &= not any(columns[name]["failure"] for name in chosen)
    return have_ended


def _compare(
    runner: Runner, comparison: Comparison, names: Sequence[str], sizes: Sizes, folder: Path
) -> dict[str, Record]:
    """Return the figures of some runs, and print their table anew after each."""
    is_rehearsal = runner.device == "cpu"
    if is_rehearsal:
        comparison = replace(comparison, **REHEARSAL)
    shape, steps = sizes.shape or comparison.shape, sizes.steps or comparison.steps
    sequences, length, accumulation = comparison.batch
    program = [*comparison.program, f"--shape={shape}", f"--steps={steps}", f"--length={length}"]
    program += [f"--batch={sequences}", f"--accumulation={accumulation}"]
    program += [f"--pace={REHEARSAL_PACE_S}"] if is_rehearsal else []
    if comparison.reads_text:
        count = steps * sequences * length * accumulation
        write_tokens(folder / "tokens.npy", count, SHAPES[shape].vocabulary)
        program.append(f"--text={folder / 'tokens.npy'}")
    alone = next(iter(comparison.runs))
    columns = {} if alone in names else _earlier(runner, alone)
    for name in names:
        job = comparison.runs[name]
        epochs = [f"--epochs={sizes.epochs}"] if comparison.reads_text and job.sites else []
        rate = job.rate and (sizes.rate or (REHEARSAL_RATE if is_rehearsal else job.rate))
        job = replace(job, program=[*program, *job.program, *epochs], rate=rate)
        with runner.run(name, job) as run:
            columns[name] = figures = figures_of(run, columns.get(alone))
        runner.keep(name, figures)
        print(f"\n{name}: {shape} on {figures.get('device', runner.device)}", end="")
        print(f", {figures['failure'] or 'ended well'}\n{table(columns)}", flush=True)
    return columns


def _earlier(runner: Runner, name: str) -> dict[str, Record]:
    """Return a run's figures by its name, if an earlier command has left them in `out`."""
    if runner.out is None or not (path := runner.out / f"{name}.json").exists():
        return {}
    return {name: json.loads(path.read_bytes())}
