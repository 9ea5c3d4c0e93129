"""One worker of `round_costs.py`: a loop whose steps sleep, as they would wait for a GPU.

It appends a line of totals to its file in the middle of each round, so that the time between two
lines holds one whole end of a round, with the work that continues beside the next steps.
Merges of the whole model are counted by each tensor's first row, which every step changes.
"""

import json
import math
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

import torch
from contender_worker import OUTER_MOMENTUM, OUTER_RATE, torchft_manager

INNER_STEPS, TENSORS = 24, 96
TORCHFT_FRAGMENTS = 8  # each has two steps to arrive


class PacedLoop:
    """A model of which each step changes another part of every tensor, to leave the CPU free."""

    def __init__(self, parameters: int, step_s: float, folder: str) -> None:
        torch.manual_seed(0)
        side = math.isqrt(parameters // TENSORS)
        first = torch.randn(side, side)
        self.model = torch.nn.ParameterList(first.roll(i) for i in range(TENSORS))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3)
        self._step_s, self._folder = step_s, Path(folder)
        torch.manual_seed(os.getpid())
        noise = torch.randn_like(first)
        # A constant gradient near 0 would never move its weight, which would then need a mask.
        self._gradient = noise + noise.sign() / 100

    def closure(self) -> torch.Tensor:
        for parameter in self.model:
            parameter.grad = self._gradient
        return torch.ones(())

    def _probes(self) -> torch.Tensor:
        return torch.stack([parameter.detach()[0] for parameter in self.model])

    def run(self, worker: int, after_step: Callable[[], object]) -> None:
        """Take steps until the process is ended."""
        blocked_s = own_cpu_s = merges = 0.0
        for step in range(sys.maxsize):
            part = step % INNER_STEPS
            began_s, cpu_s = time.perf_counter(), time.thread_time()
            for parameter in self.model:
                rows = parameter.detach()[part::INNER_STEPS]
                rows.sub_(self._gradient[part::INNER_STEPS], alpha=1e-2)
                parameter.detach()[0].sub_(self._gradient[part], alpha=1e-2)
            probes = self._probes()
            own_cpu_s += time.thread_time() - cpu_s
            time.sleep(max(0.0, began_s + self._step_s - time.perf_counter()))
            began_s = time.perf_counter()
            self.optimizer.zero_grad()
            after_step()
            blocked_s += time.perf_counter() - began_s
            merges += float((self._probes() != probes).any(1).float().mean())
            if part == INNER_STEPS // 2:
                cpu_s = time.process_time() - own_cpu_s
                totals = {"blocked_s": blocked_s, "cpu_s": cpu_s, "merges": merges}
                with (self._folder / f"{worker}.jsonl").open("a", encoding="utf-8") as file:
                    print(json.dumps(totals | {"round_s": time.perf_counter()}), file=file)


def with_gossamer(loop: PacedLoop) -> None:
    from gossamer import join

    with join(model=loop.model, optimizer=loop.optimizer) as run:

        def step() -> None:
            loop.optimizer.step()
            run.step(num_samples=1)

        loop.run(
            run.worker, (lambda: run.step(loop.closure)) if run.method.makes_own_steps else step
        )


def with_torchft(
    loop: PacedLoop,
    server: str,
    worker: int,
    workers: int,
    *,
    inner_steps: int = INNER_STEPS,
    num_fragments: int = TORCHFT_FRAGMENTS,
) -> None:
    from torchft.local_sgd import DiLoCo

    tensors = list(loop.model)
    fragments = [torch.nn.ParameterList(tensors[i::num_fragments]) for i in range(num_fragments)]
    outer = [
        torch.optim.SGD(part.parameters(), lr=OUTER_RATE, momentum=OUTER_MOMENTUM, nesterov=True)
        for part in fragments
    ]
    delay = inner_steps // num_fragments - 1
    with (
        torchft_manager(server, worker, workers) as manager,
        DiLoCo(manager, fragments, loop.optimizer, outer, inner_steps, fragment_sync_delay=delay),
    ):
        loop.run(worker, loop.optimizer.step)


if __name__ == "__main__":
    paced = PacedLoop(*json.loads(sys.argv[1]))
    if sys.argv[2:]:
        with_torchft(paced, *json.loads(sys.argv[2]))
    else:
        with_gossamer(paced)
