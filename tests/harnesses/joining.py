"""A coordinator in a thread, and workers that join it with `gm.join`."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from torch import nn

import gossamer as gm
from gossamer.cluster.coordinator.server import serve
from gossamer.cluster.job import user_configuration
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.syncers.user_syncer import UserSyncerJob, UserSyncerProcess
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.methods import Method
from gossamer.runtime.membership.spec import SharedSettings
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP

PATIENCE_S = 240.0


@contextmanager
def coordinator(
    folder: Path, method: Method, *, workers: int, rounds: int | None, linger_s: float = 2.0,
    credentials: Credentials | None = None, tokens: int | None = None, listener: Any = None,
    deadline_s: float = 20.0, data_weights: Any = None, global_batch: Any = None, **more: Any,
) -> Iterator[str]:  # fmt: skip
    """A coordinator in a thread; gives its address."""
    training = Training(
        workers=workers,
        rounds=rounds or 1,
        tokens=tokens,
        data_weights=data_weights,
        global_batch=global_batch,
    )
    configuration = user_configuration(method, training, SharedSettings(deadline_s=deadline_s))
    if rounds is None:
        del configuration["train"]["rounds"]
        more |= {"given_method": method}
    settings = CoordinatorSettings(
        store=folder / "run.sqlite",
        workers=workers,
        rounds=rounds,
        deadline=deadline_s,
        configuration=configuration,
        method=method,
        **more,
    )
    with serving(
        settings, credentials=credentials, linger_s=linger_s, listener=listener
    ) as address:
        yield address


@contextmanager
def serving(settings: CoordinatorSettings, **options: Any) -> Iterator[str]:
    """A coordinator with these settings in a thread; gives its address."""
    address: Future[str] = Future()
    ends: Future[Callable[[], object]] = Future()

    async def work() -> None:
        stop, loop = asyncio.Event(), asyncio.get_running_loop()
        ends.set_result(lambda: loop.call_soon_threadsafe(stop.set))
        await serve(settings, stop=stop, on_start=address.set_result, **options)

    with ThreadPoolExecutor(1) as thread:
        served = thread.submit(asyncio.run, work())
        try:
            yield address.result(PATIENCE_S)
        finally:
            with suppress(RuntimeError):  # it has ended by itself, and its loop is closed
                ends.result(PATIENCE_S)()
            served.result(PATIENCE_S)


@contextmanager
def coordinator_and_syncers(
    folder: Path, method: Method, *, workers: int, rounds: int | None, global_batch: Any = None
) -> Iterator[str]:
    """A coordinator and the method's syncers, if it has any, in threads; gives the address."""
    with with_syncers(folder, method, workers, rounds, global_batch=global_batch) as (address, _):
        yield address


@contextmanager
def with_syncers(
    folder: Path,
    method: Method,
    workers: int,
    rounds: int | None,
    certificates: Path | None = None,
    *,
    tokens: int | None = None,
    measure_every: int = 10,
    listener: Any = None,
    data_weights: Any = None,
    global_batch: Any = None,
    deadline_s: float = 20.0,
) -> Iterator[tuple[str, Any]]:
    """A coordinator and the syncers in threads; gives the address and the syncers' processes."""
    job = UserSyncerJob(
        method,
        Training(
            workers=workers,
            rounds=rounds or 1,
            tokens=tokens,
            data_weights=data_weights,
            global_batch=global_batch,
        ),
        SharedSettings(deadline_s=deadline_s),
        takes_rounds=rounds is None,
    )
    count = method.num_syncers

    def credentials(name: str) -> Credentials | None:
        return None if certificates is None else Credentials.load(certificates, name)

    more: dict[str, Any] = {
        "syncers": count,
        "tokens": tokens,
        "measure_every": measure_every,
        "listener": listener,
        "data_weights": data_weights,
        "global_batch": global_batch,
        "deadline_s": deadline_s,
        "newcomers": method.takes_newcomers,
        "linger_s": 0.5 if count else 0.1,
        "credentials": credentials("coordinator"),
    }
    with (
        ThreadPoolExecutor(1 + count) as threads,
        coordinator(folder, method, workers=workers, rounds=rounds, **more) as address,
    ):
        links = [ProcessLink(address, credentials=credentials(f"syncer-{i}")) for i in range(count)]
        syncers = [UserSyncerProcess(job, links[i], folder=folder, index=i) for i in range(count)]
        is_over = threading.Event()
        running = [threads.submit(asyncio.run, _until(is_over, syncer)) for syncer in syncers]
        try:
            yield address, syncers
            for future in running:
                future.result(PATIENCE_S)
        finally:
            is_over.set()


async def _until(is_over: threading.Event, syncer: UserSyncerProcess) -> None:
    """Run a syncer, which would wait for ever after a test has failed."""
    running = asyncio.create_task(syncer.run())
    while not running.done() and not is_over.is_set():
        await asyncio.wait([running], timeout=0.1)
    if not running.cancel():
        running.result()


Seen = dict[int, torch.Tensor]


def train(
    run: Any, model: nn.Module, optimizer: torch.optim.Optimizer, goal: Callable[[], float]
) -> Seen:
    """TinyMLP's own batches, until `goal` rounds are done; the parameters after each of them."""
    task, seen = TinyMLP(num_hidden=8), Seen()
    while not run.over and run.rounds_completed < goal():
        batch = task.train_batch(run.worker, run.steps_completed)
        optimizer.zero_grad()
        loss = task.loss(model, batch)
        loss.backward()
        optimizer.step()
        run.step(loss, num_samples=2)
        vector = nn.utils.parameters_to_vector(model.parameters())
        seen.setdefault(run.rounds_completed, vector.detach().clone())
    return seen


def own_worker(
    address: str, method: Method, goal: Callable[[], float], *, worker: int, seed: int = 0,
    learning_rate: float = 0.05, **options: Any,
) -> tuple[Seen, Any]:  # fmt: skip
    """One worker from its own initial weights."""
    torch.manual_seed(seed)
    model = TinyMLP(num_hidden=8).build()
    optimizer = torch.optim.SGD(model.parameters(), lr=learning_rate, momentum=0.9)
    with gm.join(
        address, method=method, model=model, optimizer=optimizer, worker=worker, **options
    ) as run:
        seen = train(run, model, optimizer, goal)
        steps = run.steps_completed
    return seen, steps
