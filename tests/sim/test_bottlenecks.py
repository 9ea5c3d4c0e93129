"""The lines on stragglers and on links that cannot carry a run, and that their settings help."""

import asyncio
import re
from typing import Any

import pytest

from gossamer.core.metrics import LINK_SHORTFALL
from gossamer.lab.plan.model import planned_model
from gossamer.methods import build_method
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.performance.bottlenecks import BottleneckWatch
from gossamer.runtime.performance.costs import ModelSize
from gossamer.runtime.progress import Progress
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import Faults
from gossamer.sim.network.links import Network, WorkerLink
from gossamer.sim.simulate import simulate
from harnesses.listeners import Advice

H = 24
MODEL = planned_model("100M")
MODEL_BYTES = 4 * MODEL.num_parameters


def run(
    method: str, load: float, *, speed: float = 1.0, link: float = 1.0, **given: Any
) -> tuple[list[str], float]:
    """Return the advice and the goodput of four workers whose steps take a second.

    Args:
        load: the share of H steps in which a link carries the model once.
        speed, link: of worker 2, as shares of the others'.
    """
    name, _, written = method.partition(":")
    pairs = re.findall(r"(\w+)=(\w+)", written)
    settings = {"inner_steps": H, **{k: int(v) if v.isdigit() else v for k, v in pairs}}
    rate = MODEL_BYTES / (load * H)
    heard = Advice()
    result = simulate(
        method=build_method(name, settings), task=MODEL, workers=4, rounds=given.pop("rounds", 6),
        network=Network(bandwidth=rate, workers=(WorkerLink(worker=2, bandwidth=link * rate),)),
        timing=Timing(step_time=1.0, speeds=(1, 1, speed, 1), parameters=MODEL.num_parameters),
        measure=Measure(every=0), numerics="none", cuts_averages=False, listener=heard, **given,
    )  # fmt: skip
    return heard.lines, result.summary["goodput"]


def advised(method: str, line: str) -> list[str]:
    """Return the method with each of the line's choices."""
    choices = [c.split()[0] for c in line.partition("fit: ")[2].split("; or ")]
    return [choice if ":" in choice else f"{method}:{choice}" for choice in choices]


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "load"),
    [
        ("diloco", 0.8),
        ("diloco:codec=int8", 10),
        ("gasloc", 1),
        ("GlobalM1", 2),
        ("GlobalM1LocalM2", 2),
        ("streaming_diloco", 2),
        ("async_diloco", 1),
        ("data_parallel:inner_steps=2", 0.1),
        ("decoupled_diloco", 0.4),
    ],
)
def test_links_that_cannot_carry_a_run_get_one_line_whose_settings_fit(
    method: str, load: float
) -> None:
    (line,), _ = run(method, load)
    assert "links" in line
    for choice in advised(method, line):
        lines, goodput = run(choice, load, rounds=4)
        assert not lines and goodput >= 0.8, choice


@pytest.mark.extended
@pytest.mark.parametrize("method", ["diloco", "gasloc", "GlobalM1LocalM2"])
@pytest.mark.parametrize(
    ("slow", "steps"), [({"speed": 0.5}, "by_speed"), ({"link": 0.1}, "by_time")]
)
@pytest.mark.matrix
def test_a_straggler_is_named_once_with_the_setting_that_helps(
    method: str, slow: dict[str, float], steps: str
) -> None:
    (line,), before = run(method, 0.06, rounds=12, **slow)
    assert "worker 2" in line and f"local_steps={steps}" in line
    assert ("gasloc:" in line) == (method != "gasloc")
    lines, after = run(f"gasloc:local_steps={steps}", 0.06, rounds=12, **slow)
    assert not lines and after > before + 0.1


def test_the_advice_for_a_slightly_slow_link_helps() -> None:
    (line,), before = run("gasloc", 0.02, link=0.1)
    (settings,) = re.findall(r"local_steps=\S+", line)
    assert run(f"gasloc:{settings}", 0.02, link=0.1)[1] > before + 0.1


def test_a_link_that_is_too_slow_for_slices_is_told_of() -> None:
    (line,), before = run("gasloc:local_steps=by_time", 0.1, link=0.002)
    for choice in advised("gasloc:local_steps=by_time", line):
        lines, after = run(choice, 0.1, link=0.002)
        assert not lines and after > 5 * before


@pytest.mark.extended
def test_merges_that_take_longer_than_the_run_are_told_of() -> None:
    (line,), _ = run("decoupled_diloco", 3, rounds=4)
    assert "fall behind" in line and "4.8 min" in line  # four models, in three rounds each
    spread, *others = map(int, re.findall(r"steps=(\d+)", line))
    assert spread >= 2 * 4.5 * H / 8 and min(others) >= 2 * 12 * H / 8  # int4


@pytest.mark.extended
def test_a_written_overlap_that_is_too_short_is_named() -> None:
    (line,), before = run("decoupled_diloco:due_steps=2", 0.1)
    assert "due_steps" in line and before < 0.85 < run("decoupled_diloco", 0.1)[1]


TROUBLE = Faults(
    crashes=[{"worker": 1, "start": 30, "return_after": 20}],
    hangs=[{"worker": 0, "start": 60, "duration": 30}],
    outages=[{"worker": 3, "start": 120, "duration": 30}],
)


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "load", "given"),
    [
        ("diloco", 0.3, {"speed": 0.9}),
        ("diloco", 0.001, {"link": 0.1}),
        ("GlobalM1", 0.6, {}),
        ("async_diloco:local_steps=equal", 0.05, {"speed": 0.3}),
        ("decoupled_diloco", 0.1, {"speed": 0.5}),
        *((name, 0.05, {"faults": TROUBLE}) for name in ("diloco", "gasloc", "decoupled_diloco")),
    ],
)
def test_no_false_alarm(method: str, load: float, given: dict[str, Any]) -> None:
    assert run(method, load, rounds=8, **given)[0] == []


@pytest.mark.extended
def test_frequent_merges_may_fill_a_link_until_they_are_rarer_than_rounds() -> None:
    method = "decoupled_diloco:merge_every=auto,outer=auto"
    assert run(method, 0.2)[0] == []
    (line,), _ = run(method, 0.4)
    assert "--spread-syncers" in line
    assert run(f"{method},syncers=4,syncers_at=sites", 0.4)[0] == []


@pytest.mark.parametrize("sizes_merges", [False, True])
def test_merges_that_shrink_to_fit_a_link_may_be_late_meanwhile(sizes_merges: bool) -> None:
    watch = BottleneckWatch(build_method("recommended", {"merge_every": "auto"}), 2)
    size = ModelSize(numel=int(MODEL.num_parameters), num_bytes=MODEL_BYTES)
    progress = Progress(records={LINK_SHORTFALL: [1, 1]} if sizes_merges else {})

    async def pass_round() -> None:
        progress.end_round()
        progress.end_round()

    asyncio.run(pass_round())
    lines = []
    for rounds in range(1, 5):
        sums = progress.sums.model_copy(update={"rounds": rounds, "train_s": 30.0 * rounds})
        lines += watch.look({0: sums, 1: sums}, lambda: {(0, 2): 1e5, (1, 2): 1e5}, size)
    assert len(lines) == (not sizes_merges)
