"""The costs of `gm.join` for a training loop: host memory, blocks of the network, a joiner's bytes.

    python benchmarks/join_costs.py --millions 100 --json

One process trains alone. Then two train the same model by `gm.join`; one of them leaves after some
rounds, and a new one joins in its place. Each process notes

    memory     its peak above the loop's that trains alone, in copies of the parameters, in
               rounds with the same workers, as donor and as joiner
    block      the longest time for which the thread of the network did one thing: in CPU time of
               that thread; on the clock; and on the clock without the time in which it could have
               gone on, and other processes had the CPU (that is what this program answers for)
    received   what its donor has sent to the joiner, in such copies
"""

import argparse
import asyncio
import json
import math
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
from torch import nn

FORK = multiprocessing.get_context("fork")  # torch is imported once
JOINER_DONE = FORK.Event()
TENSORS = 32
INNER_STEPS = 2


def memory_bytes(name: str) -> int:
    """A line of /proc/self/status: VmRSS now, VmHWM the peak."""
    text = Path("/proc/self/status").read_text(encoding="ascii")
    (line,) = [line for line in text.splitlines() if line.startswith(f"{name}:")]
    return int(line.split()[1]) * 1024


def queued_s() -> float:
    """Return how long this thread has waited for a CPU since it began."""
    return int(Path("/proc/thread-self/schedstat").read_text(encoding="ascii").split()[1]) / 1e9


def forget_peak() -> None:
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")


class Loop:
    """The training loop: AdamW on TENSORS vectors, with gradients that cost next to nothing."""

    def __init__(self, num_parameters: int, worker: int = 0, device: str = "cpu") -> None:
        self.model = nn.ParameterList(
            nn.Parameter(torch.zeros(num_parameters // TENSORS, device=device))
            for _ in range(TENSORS)
        )
        rate = 1e-4 * (1 + worker)  # so that their outer gradients differ
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=rate, fused=device != "toy")

    def step(self) -> None:
        self.optimizer.zero_grad()
        for parameter in self.model.parameters():
            parameter.grad = torch.ones_like(parameter)
        self.optimizer.step()


def alone(options: argparse.Namespace, pipe: Connection) -> None:
    """The loop without anybody else; tells its peak."""
    loop = Loop(options.num_parameters, device=options.device)
    for _ in range(3):
        loop.step()
    pipe.send(memory_bytes("VmHWM"))


class Ticker:
    """Finds the longest callback of an event loop, in CPU time and on the clock."""

    def __init__(self) -> None:
        self.cpu_s = self.wall_s = self.own_s = 0.0
        self.longest = ""

    def watch(self) -> None:
        """Measure every callback of the thread that calls this."""
        run, thread = asyncio.Handle._run, asyncio.get_running_loop()

        def timed(handle: asyncio.Handle) -> None:
            if handle._loop is not thread:  # type: ignore[attr-defined]
                run(handle)
                return
            waited_s, cpu_s, wall_s = queued_s(), time.thread_time(), time.monotonic()
            task = getattr(handle._callback, "__self__", None)  # type: ignore[attr-defined]
            run(handle)
            cpu_s, wall_s = time.thread_time() - cpu_s, time.monotonic() - wall_s
            self.wall_s = max(self.wall_s, wall_s)
            self.own_s = max(self.own_s, wall_s - (queued_s() - waited_s))
            if cpu_s > self.cpu_s:
                self.cpu_s, self.longest = cpu_s, repr(task)[:200]

        asyncio.Handle._run = timed  # type: ignore[method-assign,assignment]

    def row(self) -> dict[str, Any]:
        return {
            "block_ms": round(1e3 * self.cpu_s, 1),
            "block_wall_ms": round(1e3 * self.wall_s, 1),
            "block_own_ms": round(1e3 * self.own_s, 1),
            "longest": self.longest,
        }


def joined(
    options: argparse.Namespace, worker: int, address: str, until: int | None, pipe: Connection
) -> None:
    """The loop by `gm.join`, for `until` rounds or until the joiner is done; tells its cost."""
    import gossamer as gm
    from gossamer.methods import build_method

    loop, ticker = Loop(options.num_parameters, worker, options.device), Ticker()
    told: dict[str, Any] = {"worker": worker}
    peaks: list[int] = []

    def hear(kind: str, fields: dict[str, Any]) -> None:
        if kind == "warning":
            print(f"worker {worker}: {fields['message']}", file=sys.stderr, flush=True)

    settings = {"inner_steps": INNER_STEPS, "codec": options.codec}
    run = gm.join(
        address, method=build_method(options.method, settings), model=loop.model,
        optimizer=loop.optimizer, worker=worker, events=hear,
    )  # fmt: skip
    take_part = run._take_part

    async def watched(proxy: Any) -> Any:
        ticker.watch()
        return await take_part(proxy)

    run._take_part = watched  # type: ignore[method-assign,assignment]
    with run:
        assert run._process is not None
        first = run.rounds_completed
        last = math.inf if until is None else first + until
        while run.rounds_completed < last and not JOINER_DONE.is_set():
            before = run.rounds_completed
            loop.step()
            if not run.step(1.0):
                break
            if run.rounds_completed > before:
                peaks.append(memory_bytes("VmHWM"))
                forget_peak()
        told["given"] = run._process.progress.ledger.total(kind="join")
    pipe.send({**told, "peaks": peaks, **ticker.row()})


def coordinate(options: argparse.Namespace, folder: Path, pipe: Connection) -> None:
    from gossamer.cluster.coordinator.server import serve
    from gossamer.cluster.job import user_configuration
    from gossamer.cluster.settings import CoordinatorSettings
    from gossamer.methods import build_method
    from gossamer.runtime.membership.spec import SharedSettings
    from gossamer.training.settings import Training

    method = build_method(options.method, {"inner_steps": INNER_STEPS, "codec": options.codec})
    training = Training(workers=options.workers, rounds=10**6)
    configuration = user_configuration(method, training, SharedSettings(deadline_s=600.0))
    settings = CoordinatorSettings(
        store=folder / "run.sqlite", workers=options.workers, rounds=10**6, deadline=600.0,
        configuration=configuration,
    )  # fmt: skip
    asyncio.run(serve(settings, on_start=pipe.send))


def started(work: Callable[..., None], *args: Any) -> tuple[Any, Connection]:
    """A process that does `work`, and where it tells its results."""
    here, there = FORK.Pipe(duplex=False)
    process = FORK.Process(target=work, args=(*args, there))
    process.start()
    there.close()
    return process, here


def measure(options: argparse.Namespace) -> dict[str, Any]:
    process, pipe = started(alone, options)
    base = pipe.recv()
    process.join()
    num_bytes = 4 * options.num_parameters
    with tempfile.TemporaryDirectory() as name:
        coordinator, pipe = started(coordinate, options, Path(name))
        address = pipe.recv()
        rounds = options.rounds
        stays = [
            started(joined, options, worker, address, None) for worker in range(options.workers - 1)
        ]
        leaves = started(joined, options, options.workers - 1, address, rounds)
        processes = [coordinator, leaves[0], *(process for process, _ in stays)]
        try:
            left = leaves[1].recv()
            comes = started(joined, options, options.workers - 1, address, rounds)
            processes.append(comes[0])
            came = comes[1].recv()
            JOINER_DONE.set()
            stayed = stays[0][1].recv()
        finally:
            for process in processes:
                process.kill()
                process.join()

    told = {"steady": left, "donor": stayed, "joiner": came}
    return {
        "method": options.method,
        "codec": options.codec,
        "millions": options.num_parameters / 1e6,
        "alone_gb": round(base / 1e9, 3),
        "above_gb": {who: round((max(row["peaks"]) - base) / 1e9, 3) for who, row in told.items()},
        "above_copies": {
            who: [round((peak - base) / num_bytes, 2) for peak in row["peaks"]]
            for who, row in told.items()
        },
        "block_ms": {who: row["block_ms"] for who, row in told.items()},
        "block_wall_ms": {who: row["block_wall_ms"] for who, row in told.items()},
        "block_own_ms": {who: row["block_own_ms"] for who, row in told.items()},
        "longest": {who: row["longest"] for who, row in told.items()},
        "received_copies": round(stayed["given"] / num_bytes, 4),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--method", default="diloco")
    parser.add_argument("--codec", default="none")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--millions", type=float, default=100.0)
    parser.add_argument("--device", default="cpu", help="the model's device: cpu, cuda or toy")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    options.num_parameters = int(options.millions * 1e6) // TENSORS * TENSORS
    torch.set_num_threads(1)
    if options.device == "toy":
        sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
        import toy_device

        toy_device.register()
    row = measure(options)
    print(json.dumps(row) if options.json else json.dumps(row, indent=2))


if __name__ == "__main__":
    main()
