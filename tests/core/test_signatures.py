"""A user's annotations may have names that are imported only for type checkers."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import gossamer
from gossamer import MethodState
from gossamer.program.schedule.scheduler_kinds import accepts, needs_metric

if TYPE_CHECKING:
    from torch import Tensor


class OnPlateau:
    def step(self, metrics: Tensor) -> None: ...


def test_such_a_scheduler_is_recognised() -> None:
    scheduler = OnPlateau()
    assert needs_metric(scheduler)
    assert accepts(scheduler.step, 0.5)
    assert not accepts(scheduler.step)


def test_such_a_state_of_a_method_is_built() -> None:
    @dataclass(kw_only=True)
    class Own(MethodState):
        momentum: Tensor | None = None

    assert Own().momentum is None


def test_no_module_reads_a_signature_in_another_way() -> None:
    ways = ("inspect.signature(", "from inspect import signature")
    sources = Path(gossamer.__file__).parent.rglob("*.py")
    readers = [path.name for path in sources if any(way in path.read_text() for way in ways)]
    assert readers == ["introspection.py"]
