"""What simulation costs beside a bare PyTorch loop that trains the same M replicas.

Both do the same forward and backward passes, clipping and fused AdamW on the same batches; the bare
loop has M modules and M optimizers, and averages their parameters every H steps. Runs alternate;
the median of the paired ratios is the figure.

    python benchmarks/simulator_overhead.py --pairs 5

Many small replicas, of which the simulator can compute a step in one pass (`run.batched`):

    python benchmarks/simulator_overhead.py --model mlp --workers 64 --batched
"""

import argparse
import copy
import gc
import json
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

import torch

from gossamer import Measure, TextTask, Training, simulate
from gossamer.methods import build_method
from gossamer.training.engine import Engine
from gossamer.training.optimizers.inner import learning_rate_at
from gossamer.training.task import Prepares, Task

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))

from harnesses.toy_tasks import TinyMLP

METHODS = ("local_sgd", "diloco", "GlobalM1LocalM2")


def bare_loop(task: Task, training: Training, *, inner_steps: int) -> Callable[[], None]:
    """M modules, M optimizers, local SGD."""
    total = training.rounds * inner_steps
    if isinstance(task, Prepares):
        task.prepare(num_workers=training.workers, seed=0, num_steps=total)
    template = Engine(task, training, seed=0, total_steps=total, real=True).model
    for parameter in template.parameters():
        parameter.grad = None
    models = [copy.deepcopy(template) for _ in range(training.workers)]
    optimizers = [
        torch.optim.AdamW(
            [
                {"params": [p for p in m.parameters() if p.ndim >= 2], "weight_decay": 0.1},
                {"params": [p for p in m.parameters() if p.ndim < 2], "weight_decay": 0.0},
            ],
            lr=training.learning_rate,
            betas=(0.9, 0.95),
            fused=True,
        )
        for m in models
    ]

    def run() -> None:
        for round_index in range(training.rounds):
            for worker, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
                for step in range(round_index * inner_steps, (round_index + 1) * inner_steps):
                    optimizer.zero_grad()
                    loss = task.loss(model, task.train_batch(worker, step))
                    loss.backward()
                    float(loss.detach())
                    torch.nn.utils.clip_grad_norm_(model.parameters(), training.clip_norm)
                    for group in optimizer.param_groups:
                        group["lr"] = learning_rate_at(step, training, total)
                    optimizer.step()
            with torch.no_grad():
                for parameters in zip(*(m.parameters() for m in models), strict=True):
                    mean = torch.stack(parameters).mean(0)
                    for parameter in parameters:
                        parameter.copy_(mean)

    return run


def seconds(run: Callable[[], object]) -> tuple[float, float]:
    """By the clock, and of the CPU."""
    gc.collect()
    wall, cpu = time.perf_counter(), time.process_time()
    run()
    return time.perf_counter() - wall, time.process_time() - cpu


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="llama-tiny", help="a model of the text task, or mlp")
    parser.add_argument("--methods", nargs="+", default=METHODS)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--inner-steps", type=int, default=20)
    parser.add_argument("--batch-size", type=int, default=8)
    parser.add_argument("--sequence-length", type=int, default=64)
    parser.add_argument("--batched", action="store_true", help="also with run.batched = true")
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(arguments.threads)
    steps = arguments.inner_steps
    training = Training(
        workers=arguments.workers, rounds=arguments.rounds, batch_size=arguments.batch_size,
        sequence_length=arguments.sequence_length, device="cpu",
    )  # fmt: skip

    def task() -> Task:
        if arguments.model == "mlp":
            return TinyMLP(16, 32, 10, batch_size=arguments.batch_size)
        return TextTask(
            model=arguments.model, batch_size=arguments.batch_size,
            sequence_length=arguments.sequence_length, eval_sequences=1, probe_sequences=1,
        )  # fmt: skip

    def simulated(name: str, *, batched: bool) -> Callable[[], object]:
        return lambda: simulate(
            method=build_method(name, {"inner_steps": steps}),
            task=task(),
            training=training,
            measure=Measure(every=0),
            batched=batched,
        )

    results: dict[str, dict[str, float]] = {}
    num_steps = arguments.workers * arguments.rounds * steps
    for name in arguments.methods:
        times: list[dict[str, tuple[float, float]]] = []
        for _ in range(arguments.pairs + 1):
            each = {"bare": seconds(bare_loop(task(), training, inner_steps=steps))}
            each["simulated"] = seconds(simulated(name, batched=False))
            if arguments.batched:
                each["batched"] = seconds(simulated(name, batched=True))
            times.append(each)
        results[name] = summary(times[1:], num_steps)  # the first warms up
        if not arguments.json:
            print(name, {k: round(v, 3) for k, v in results[name].items()}, flush=True)
    if arguments.json:
        print(json.dumps(results))


def summary(times: list[dict[str, tuple[float, float]]], num_steps: int) -> dict[str, float]:
    """Ratios of the simulator's time to the bare loop's, and replica-steps per second of CPU."""
    wall = [each["simulated"][0] / each["bare"][0] for each in times]
    cpu = [each["simulated"][1] / each["bare"][1] for each in times]
    result = {
        "wall_ratio": statistics.median(wall),
        "cpu_ratio": statistics.median(cpu),
        "cpu_ratio_min": min(cpu),
        "cpu_ratio_max": max(cpu),
    }
    if "batched" in times[0]:
        ratios = [each["batched"][1] / each["bare"][1] for each in times]
        result["batched_cpu_ratio"] = statistics.median(ratios)
    for kind in times[0]:
        result[f"{kind}_steps_per_s"] = num_steps / min(each[kind][1] for each in times)
    return result


if __name__ == "__main__":
    main()
