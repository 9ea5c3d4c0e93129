"""Bandwidth that a site needs for a given utilisation, found by simulated runs.

A worker is a site: the learners within one are merged on its own network, and one set of values for
each site goes between them. Utilisation is below 1 only where learners wait for a merge, so the
rows of Decoupled DiLoCo are its synchronous form: an all-reduce of one fragment after the other,
each behind tau steps, which is the loop of `streaming_diloco`. Gradients of data parallel training
leave while the backward pass continues, which begins after `FORWARD_SHARE` of a step.
"""

from dataclasses import dataclass
from typing import NamedTuple

from gossamer.errors import check
from gossamer.lab.reproduce.shapes import Shapes
from gossamer.methods.base import Method
from gossamer.methods.data_parallel import DataParallel
from gossamer.methods.streaming_diloco import StreamingDiLoCo
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.context import FORWARD_SHARE
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate

UTILISATIONS = (0.5, 0.75, 0.9, 0.95, 0.99)
PARAMETERS = 5e9
_ACCURACY = 1e-3  # of a utilisation


@dataclass(frozen=True)
class System:
    """A way to train, as a row of the table.

    Args:
        fragments: F, parts of the model that take turns; None: data parallel, all in each step.
        turn_steps: inner steps from one fragment to the next, so that H is F times as many.
        due_steps: tau, steps behind which a fragment is merged.
        codec: the compression of what is sent.
    """

    fragments: int | None
    turn_steps: int = 1
    due_steps: int = 0
    codec: str = "bf16"

    @property
    def inner_steps(self) -> int:
        """Return H, the steps in which each value is sent once."""
        return self.turn_steps * (self.fragments or 1)


class Setting(NamedTuple):
    """Seconds of an inner step, and the number of sites."""

    step_time_s: float
    sites: int


DATA_PARALLEL = System(None)
# A fragment every six steps, each behind two, H = 108: the paper does not say what its table was
# computed with. Of the forms that have its tau of 2 this one is nearest to it.
FITTED = {codec: System(18, 6, due_steps=2, codec=codec) for codec in ("bf16", "int4")}
# The paper's experiments: a fragment in each step, so that one has to be there before the next.
OF_EXPERIMENTS = {codec: System(24, due_steps=1, codec=codec) for codec in ("bf16", "int4")}

SETTINGS = (Setting(1.0, 2), Setting(5.0, 2), Setting(1.0, 8), Setting(5.0, 8))

PUBLISHED: dict[System, tuple[tuple[float, ...], ...]] = {
    DATA_PARALLEL: (
        (49, 81, 104, 113, 195),
        (9.5, 16, 21, 23, 49),
        (85, 140, 183, 198, 391),
        (17, 28, 37, 40, 49),
    ),
    FITTED["bf16"]: (
        (0.58, 1.2, 1.7, 1.9, 2.2),
        (0.12, 0.23, 0.34, 0.39, 0.43),
        (1.0, 2.0, 3.0, 3.3, 3.8),
        (0.21, 0.40, 0.59, 0.68, 0.75),
    ),
    FITTED["int4"]: (
        (0.15, 0.29, 0.43, 0.49, 0.53),
        (0.03, 0.06, 0.08, 0.10, 0.11),
        (0.26, 0.51, 0.75, 0.84, 0.94),
        (0.05, 0.10, 0.15, 0.17, 0.19),
    ),
}
"""Gbit/s of Decoupled DiLoCo (arXiv:2604.21428), by setting and utilisation."""


def published(system: System, setting: Setting) -> tuple[float, ...] | None:
    """Return the paper's Gbit/s for each of `UTILISATIONS`, where its table has them."""
    rows = PUBLISHED.get(system)
    return rows[SETTINGS.index(setting)] if rows and setting in SETTINGS else None


def utilisation(system: System, setting: Setting, gbit_per_s: float) -> float:
    """Return the share of time that the sites train, by running the method's loop.

    One fragment's turn is run, as all are alike.
    """
    method: Method
    if system.fragments is None:  # what the backward pass hides is no part of the run
        method = DataParallel(inner_steps=1, codec=system.codec)
        shown = FORWARD_SHARE
    else:
        method = StreamingDiLoCo(
            inner_steps=system.turn_steps,
            fragments=1,
            due_steps=system.due_steps,
            codec=system.codec,
            blend=0.0,
        )
        shown = 1.0
    result = simulate(
        method=method,
        task=Shapes(1),
        workers=setting.sites,
        rounds=2 if system.turn_steps <= system.due_steps else 1,  # at first there is none to merge
        numerics="none",
        measure=Measure(every=0),
        timing=Timing(
            step_time=shown * setting.step_time_s, parameters=PARAMETERS / (system.fragments or 1)
        ),
        network=Network(bandwidth=gbit_per_s * 1e9 / 8),
    )
    ends_s = [0.0, *(event["time_s"] for event in result.history if event["kind"] == "round")]
    trained_s = system.turn_steps * setting.step_time_s
    return trained_s / max(trained_s, float(ends_s[-1] - ends_s[-2]))


def needed_gbit_per_s(cell: tuple[System, Setting]) -> tuple[float, ...]:
    """Return the bandwidth of a site that gives each of `UTILISATIONS`.

    Where somebody waits, a step's time is a straight line over the inverse of the bandwidth. Two
    runs with little bandwidth give the line, and one with each result confirms it.
    """
    system, setting = cell
    step_gbit = PARAMETERS * 16e-9 / system.inner_steps / setting.step_time_s
    near, far = (_point(system, setting, share * step_gbit) for share in (0.1, 0.05))
    slope = (far.inverse - near.inverse) / (far.slowdown - near.slowdown)
    found = []
    for wanted in UTILISATIONS:
        gbit_per_s = 1 / (near.inverse + slope * (1 / wanted - near.slowdown))
        reached = utilisation(system, setting, gbit_per_s)
        check(abs(reached - wanted) < _ACCURACY, f"{reached:.2%} utilised instead of {wanted:.0%}")
        found.append(gbit_per_s)
    return tuple(found)


class _Point(NamedTuple):
    """The inverse of a bandwidth in s/Gbit, and the inverse of the utilisation that it gives."""

    inverse: float
    slowdown: float


def _point(system: System, setting: Setting, gbit_per_s: float) -> _Point:
    return _Point(1 / gbit_per_s, 1 / utilisation(system, setting, gbit_per_s))
