"""Interfaces that a transport implements for the conformance suite, and helpers of its checks."""

import asyncio
from collections.abc import Callable, Coroutine, Set
from functools import wraps
from typing import Any, Protocol

import torch
from torch import Tensor

from gossamer.comm.traffic import Tag
from gossamer.core.tensors.values import raw_bytes
from gossamer.decoupled.letters import Mail
from gossamer.errors import CommError
from gossamer.runtime.messaging.transport import Transport

PATIENCE_S = 60.0
"""Time limit for what takes a moment unless the machine is very busy."""

SLACK_S = 10.0
"""`Ends.slack_s` of transports that use the real clock."""


class Ends(Protocol):
    """Some processes that exchange messages or letters, and ways to make them fail."""

    keepalive_s: float
    slack_s: float
    """Time that a busy machine may add to any limit; 0 where time is virtual."""

    async def kill(self, worker: int) -> None:
        """Kill the worker's process, and notify the others that it is gone."""

    async def revive(self, worker: int) -> None:
        """Start the worker's process again, and let the others know."""

    def cut(self, first: int, second: int) -> None:
        """Cut the link between two processes silently."""

    def restore(self, first: int, second: int) -> None:
        """Restore the link between two processes."""


class Endpoints(Ends, Protocol):
    """The transports of some workers."""

    def __getitem__(self, worker: int) -> Transport:
        """Return the worker's transport; after `revive` the new one."""

    def now(self) -> float:
        """Return the time of the transports' clock, in seconds."""

    async def under_way(self, src: int, dst: int, tag: Tag) -> None:
        """Wait until the receiver's side has begun to receive the message."""


class LetterEnds(Ends, Protocol):
    """The letter services of some workers and syncers."""

    def letters(self, worker: int) -> Mail:
        """Return a worker's or syncer's letter service; after `revive` the new one."""


class RunsScenarios[E: Ends](Protocol):
    """Runs scenarios on one kind of transport or letter service."""

    def run(
        self,
        num_workers: int,
        scenario: Callable[[E], Coroutine[Any, Any, None]],
        *,
        rate: float | None = None,
    ) -> None:
        """Start ends that know each other, run the scenario, end everything.

        `rate`: bytes per second of each worker's link, each way; None: fast.
        """


Harness = RunsScenarios[Endpoints]
LetterHarness = RunsScenarios[LetterEnds]

type Scenario[E: Ends] = Callable[[E], Coroutine[Any, Any, None]]


def rule[E: Ends](
    checks: list[Callable[[RunsScenarios[E]], None]], num_workers: int, *, rate: float | None = None
) -> Callable[[Scenario[E]], Scenario[E]]:
    """Add a check to `checks`: it takes a harness and runs the decorated scenario there.

    See `RunsScenarios.run` for the other arguments.
    """

    def add(scenario: Scenario[E]) -> Scenario[E]:
        @wraps(scenario)
        def check(harness: RunsScenarios[E]) -> None:
            harness.run(num_workers, scenario, rate=rate)

        checks.append(check)
        return scenario

    return add


class ConformanceError(AssertionError):
    """A transport breaks a rule."""


def expect(condition: bool, rule: str) -> None:
    """Raise `ConformanceError` unless `condition` holds."""
    if not condition:
        raise ConformanceError(rule)


async def fate(work: Coroutine[Any, Any, Any]) -> CommError | None:
    """Return the transport's error that `work` raised; None where it ended well."""
    try:
        await work
    except CommError as error:
        return error
    return None


async def expect_error(
    work: Coroutine[Any, Any, Any], kinds: type[CommError] | tuple[type[CommError], ...], rule: str
) -> None:
    """Raise `ConformanceError` unless `work` raises one of `kinds`, subclasses included."""
    error = await fate(work)
    expect(isinstance(error, kinds), f"{rule}; got {error!r}")


def same_bits(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors are equal in dtype, shape and every bit."""
    if first.dtype != second.dtype or first.shape != second.shape:
        return False
    return torch.equal(raw_bytes(first), raw_bytes(second))


async def left_over(known: Set[asyncio.Task[Any] | None]) -> Set[asyncio.Task[Any]]:
    """Return the tasks other than the known ones that do not end by themselves.

    gRPC's own may take a moment longer than the server that they belong to.
    """
    await asyncio.sleep(0)
    others = asyncio.all_tasks() - known
    return (await asyncio.wait(others, timeout=PATIENCE_S))[1] if others else set()


def numbers(num_elements: int, seed: int = 0) -> Tensor:
    """Return normal random numbers, the same for the same seed."""
    return torch.randn(num_elements, generator=torch.Generator().manual_seed(seed))


def payloads() -> list[Tensor]:
    """Return payloads of each kind: dtypes, scalar, empty, several dimensions, odd bytes."""
    floats = [torch.float32, torch.float64, torch.float16, torch.bfloat16]
    ints = [torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64]
    values = [numbers(37).to(dtype) for dtype in floats]
    values += [torch.arange(1, 12, dtype=dtype) for dtype in ints]
    values += [torch.tensor([True, False, True]), torch.tensor(2.5), torch.tensor(7)]
    values += [torch.empty(0), torch.empty(3, 0, 2), numbers(24).reshape(2, 3, 4)]
    values += [torch.tensor([0.0, -0.0, 1e-42]), torch.tensor([1 + 2j, -3j])]
    return values
