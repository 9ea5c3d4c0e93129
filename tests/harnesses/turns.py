"""A user's loop in a thread, whose turns a test takes in place of a method."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from copy import deepcopy
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn

from gossamer.cluster.job import Losses, Queued
from gossamer.core.tensors.streams import finish_queued
from gossamer.program.engine.engine import UserEngine
from gossamer.program.engine.exchange import Exchange
from gossamer.program.engine.handoff import EndOfPart
from gossamer.program.engine.turns import TurnEngine
from gossamer.program.ranks.site import ALONE
from gossamer.training.replica import TrainReport
from gossamer.training.sharding import gathered
from gossamer.training.turn import Turn, Write
from harnesses.engines import engine_of
from harnesses.joining import PATIENCE_S
from harnesses.thread_sites import LOOP_THREAD, thread_sites

SIZE = 300
FIRST, SECOND, THIRD = (slice(n * SIZE, (n + 1) * SIZE) for n in range(3))


def vectors(dtype: torch.dtype = torch.bfloat16) -> nn.ParameterList:
    return nn.ParameterList(torch.full((SIZE,), float(n), dtype=dtype) for n in range(3))


def add_one(model: nn.Module) -> None:
    for parameter in model.parameters():
        parameter.data += parameter.requires_grad


def added(value: float, *slices: slice, replaces: bool = False) -> list[Write]:
    return [Write(slices, torch.full((SIZE * len(slices),), float(value)), replaces)]


def levels(values: Any) -> list[float]:
    """The value that fills each parameter, in a model or a vector."""
    parts = gathered(values).split(SIZE) if isinstance(values, Tensor) else values
    return [part.detach().cpu().unique().item() for part in parts]


class Network:
    """The network thread's side of an engine, with all that it has been told."""

    def __init__(self, engine: TurnEngine) -> None:
        self.engine = engine
        self.reports: list[TrainReport] = []
        self.losses: list[Losses] = []

    def take(self, turn: Turn) -> list[Tensor]:
        told: list[Any] = []
        replica = self.engine.replica
        device = replica.parameters.device if replica.room is None else replica.model_device
        turn.may_stream = True
        turn.writes = [own._replace(values=own.values.to(device)) for own in turn.writes]
        told.append(
            self.engine.proxy.start_turn(turn, lambda: None, told.append).result(PATIENCE_S)
        )
        self.reports += [each for each in told if isinstance(each, TrainReport)]
        queued = [each for each in told if isinstance(each, Queued)]
        self.losses += [each.finish() for each in queued]
        return [copy for each in queued for copy in each.copies]

    def boundary(self) -> list[float]:
        self.engine.proxy.refresh(None, to_write=False)
        self.losses.append(self.engine.proxy.take_losses())
        return levels(self.engine.replica.parameters)


@contextmanager
def looping(
    model: nn.Module, step: Callable[[Any], object] = add_one, ranks: int = 1, **options: Any
) -> Iterator[Network]:
    """Run a loop in a thread for each rank; its step n has the loss n, and three samples."""
    sites = thread_sites(ranks) if ranks > 1 else [ALONE]
    models = [model, *(deepcopy(model) for _ in sites[1:])]

    def loop(own: TurnEngine) -> None:
        own.begin()
        continues = own.wait()
        while continues:
            step(own.values.model)
            continues = own.step(own.steps_here + 1.0, 3)
        own.close()
        finish_queued(own.values.device)  # the test reads the model

    with ThreadPoolExecutor(ranks, LOOP_THREAD) as pool:
        engines = list(pool.map(lambda m, s: engine_of(m, site=s, **options), models, sites))
        loops = [pool.submit(loop, own) for own in engines]
        for done, site in zip(loops, sites, strict=True):
            done.add_done_callback(lambda _, site=site: (engines[0].end(EndOfPart()), site.close()))
        try:
            yield Network(engines[0])
        finally:
            engines[0].end(EndOfPart())
            for done in loops:
                done.result(PATIENCE_S)
    assert len({own.steps_here for own in engines}) == 1


def check_writes_and_copies(model: nn.ParameterList, **options: Any) -> None:
    """Take turns of all kinds on `vectors()`, and compare the values with their sums."""
    fine = 2**-10  # which bf16 cannot add to these values
    with looping(model, **options) as network:
        network.take(Turn(writes=added(4, SECOND)))
        network.take(Turn(limit=2))
        writes = added(10 + fine, FIRST, THIRD)
        (copy,) = network.take(Turn(writes=writes, reads=[[THIRD, SECOND]], limit=3))
        assert levels(copy) == [14 + fine, 7]
        network.take(Turn(writes=added(fine, FIRST) + added(20 + fine, SECOND, replaces=True)))
        assert network.boundary() == [15 + 2 * fine, 20 + fine, 17 + fine]
        network.take(Turn(writes=added(5, FIRST), limit=1))
    assert levels(model) == pytest.approx([21, 21, 18], abs=3 * fine)


@contextmanager
def merging_during_steps() -> Iterator[list[object]]:
    """Make steps ever slower until an update has been added; gives the parts of all such updates.

    A last merge is precise, however slow the machine has made the others.
    """
    shifts: list[object] = []
    write = Exchange.write

    def noting(*args: Any, replaces: bool) -> None:
        shifts.extend([] if replaces else [args[1]])
        write(*args, replaces=replaces)

    def await_merge(engine: UserEngine) -> None:
        time.sleep(0 if shifts else 0.0004 * engine.steps_here**3)

    with (
        patch.object(Exchange, "write", noting),
        patch.object(UserEngine, "check_loop", await_merge),
        patch("gossamer.decoupled.default.learner.deserves_precision", return_value=True),
    ):
        yield shifts
