"""The collector is light while something runs, and as it was afterwards."""

import gc
import weakref
from collections.abc import Iterator
from typing import Any

import pytest

from gossamer.core.process.gc_tuning import large_imports, light_collector
from gossamer.methods import DiLoCo
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.listener import NullListener
from gossamer.sim.simulate import simulate
from gossamer.tasks.toy import PureNoise


@pytest.fixture(autouse=True)
def as_it_was() -> Iterator[None]:
    thresholds = gc.get_threshold()
    gc.disable()  # it shall look when it is told to
    gc.unfreeze()  # what `conftest.py` has frozen
    gc.set_threshold(700)  # and has set
    yield
    gc.enable()
    gc.freeze()
    gc.set_threshold(*thresholds)


class Knot:
    """A cycle that only the collector can undo."""

    def __init__(self) -> None:
        self.me = self


def test_large_imports_leave_the_collector_as_it_was() -> None:
    gc.enable()
    with large_imports():
        knot = weakref.ref(Knot())
        assert not gc.isenabled()
    assert gc.isenabled()
    gc.collect(1)
    assert knot() is not None
    gc.freeze()  # as a program may
    with large_imports():
        pass
    gc.collect()
    assert knot() is not None


@pytest.mark.extended
def test_what_is_there_is_left_alone_and_what_comes_is_not() -> None:
    old = weakref.ref(Knot())
    with light_collector():
        new = weakref.ref(Knot())
        gc.collect()
        assert new() is None and old() is not None
    gc.collect()
    assert old() is None


def test_it_is_as_it_was_afterwards_whatever_happens() -> None:
    gc.set_threshold(500, 7, 8)
    with pytest.raises(KeyError), light_collector():
        with light_collector():
            pass
        assert gc.get_freeze_count() > 0 and gc.get_threshold() == (10_000, 7, 8)
        raise KeyError
    assert gc.get_freeze_count() == 0 and gc.get_threshold() == (500, 7, 8)


@pytest.mark.extended
@pytest.mark.parametrize("threshold", [0, 50_000])
def test_a_program_that_has_settled_it_otherwise_is_right(threshold: int) -> None:
    gc.set_threshold(threshold, 10, 10)
    with light_collector():
        assert gc.get_threshold()[0] == threshold
    gc.freeze()
    with light_collector():
        pass
    assert gc.get_freeze_count() > 0


class Looks(NullListener):
    def __init__(self) -> None:
        self.frozen = 0

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "round":
            self.frozen = gc.get_freeze_count()


def test_a_simulation_has_it() -> None:
    looks = Looks()
    simulate(method=DiLoCo(inner_steps=1), task=PureNoise(4), workers=2, rounds=1,
             measure=Measure(every=0), listener=looks)  # fmt: skip
    assert looks.frozen > 0 and gc.get_freeze_count() == 0
