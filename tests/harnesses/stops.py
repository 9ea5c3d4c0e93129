"""Simulated runs that are stopped, and go on from what they have saved."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from gossamer.errors import Interrupted
from gossamer.sim.listener import NullListener, StopFlag
from gossamer.sim.simulate import SimulationResult

Run = Callable[..., SimulationResult]  # passes on what `simulate` takes


class StopAfter(NullListener):
    """Asks the run to stop once it has reported some round."""

    def __init__(self, round_index: int, stop: StopFlag) -> None:
        self._round, self._stop = round_index, stop

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "round" and fields["round"] >= self._round:
            self._stop.request()


def interrupted(run: Run, folder: Path, after: int, message: str | None = None) -> None:
    """Stop a run after some round."""
    stop = StopFlag()
    with pytest.raises(Interrupted, match=message):
        run(checkpoint_dir=folder, stop=stop, listener=StopAfter(after, stop))


def stopped_again_and_again(run: Run, folder: Path) -> SimulationResult:
    """Return the result of a run that is stopped at every boundary where it can be saved."""
    given: dict[str, Any] = {}
    while True:
        stop = StopFlag()
        stop.request()
        try:
            return run(checkpoint_dir=folder, stop=stop, **given)
        except Interrupted as error:
            if "saved" not in str(error):  # at the end, where somebody is away
                return run(**given)
            given = {"resume": folder}


def assert_same(one: SimulationResult, other: SimulationResult) -> None:
    """Check that two runs had the same course, bit for bit."""
    assert torch.equal(one.parameters, other.parameters)
    assert one.history == other.history
    assert one.summary == other.summary  # with the hash of the trace, syncers' included
    assert one.ledger.entries() == other.ledger.entries()
