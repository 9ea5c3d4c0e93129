"""Goodput and uptime of the published tables' cells, by runs."""

import json
from typing import Any

import pytest

from gossamer import cli
from gossamer.lab.reproduce.goodput import (
    CHIPS,
    PUBLISHED_GOODPUT,
    PUBLISHED_UPTIME,
    Cell,
    all_stopped_s,
    measure,
)
from gossamer.lab.reproduce.shapes import Shapes
from gossamer.methods import DecoupledDiLoCo
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.chaos import Chaos, Stops, elastic
from gossamer.sim.faults.settings import Faults
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from harnesses.closed_forms import (
    expected_goodput,
)
from harnesses.decoupled_runs import while_training


def test_the_closed_form_with_the_fitted_times_is_near_every_cell() -> None:
    """The fit, before any run: no elastic or Decoupled cell is more than 3.5 points off."""
    for learners in (1, 2, 4, 8, 16):
        for chips in CHIPS:
            share = expected_goodput(Chaos(chips=chips), learners)
            assert 100 * share == pytest.approx(PUBLISHED_GOODPUT[learners][chips], abs=3.5)
            # Learners stop independently of each other, so all of them at once by chance.
            uptime = 100 * (1 - (1 - share) ** learners)
            assert uptime == pytest.approx(PUBLISHED_UPTIME[learners][chips], abs=3.5)


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize("learners", [0, 1])
def test_data_parallel_cells(learners: int) -> None:
    found = measure(Cell(1.2e6, learners, learner_steps=2400))
    assert 100 * found.goodput == pytest.approx(PUBLISHED_GOODPUT[learners][1.2e6], abs=4)
    assert found.uptime == pytest.approx(found.goodput, abs=1e-9)  # of one worker they are the same
    assert found.merged_learners is None


@pytest.mark.extended
def test_the_headline_cell_by_the_real_loops() -> None:
    """88 % at 1.2M chips and 8 learners, against 58 and 27 for data parallel."""
    found = measure(Cell(1.2e6, 8, learner_steps=1536))
    assert 100 * found.goodput == pytest.approx(88, abs=4)
    assert found.uptime == 1.0
    assert found.merged_learners is not None and 4 < found.merged_learners <= 8


def test_time_in_which_all_are_stopped_is_that_of_a_look_at_each_second() -> None:
    chaos, duration_s = elastic(2.4e6), 3000
    stops = [Stops(chaos, 2, seed=4, worker=worker) for worker in range(2)]
    tenths = range(0, duration_s * 10**9, 10**8)
    seen = sum(all(stop.covered_until(at_ns) > at_ns for stop in stops) for at_ns in tenths) / 10
    assert seen > 300
    assert all_stopped_s(chaos, 2, 4, duration_s) == pytest.approx(seen, rel=0.02)


@pytest.mark.extended
def test_learners_lose_nothing_but_their_own_stops() -> None:
    """Goodput is that of the stops alone: no learner waits for another, or for the syncer."""
    faults = Faults(chaos=Chaos(chips=2.4e6))
    timing, network = Timing(step_time=10.0), Network(bandwidth="10Gbit/s")
    kept: dict[str, Any] = {
        "workers": 4,
        "rounds": 4,
        "numerics": "none",
        "measure": Measure(every=0),
    }
    method = DecoupledDiLoCo(inner_steps=24)
    result = simulate(method=method, task=Shapes(24), timing=timing, network=network,
                      faults=faults, **kept)  # fmt: skip
    assert result.summary["train_time_s"] == pytest.approx(4 * 24 * 10, abs=1e-6)
    assert result.summary["blocked_time_s"] > 0  # the stops
    quiet = simulate(method=method, task=Shapes(24), timing=timing, network=network, **kept)
    assert while_training(quiet) == pytest.approx(1.0, abs=1e-4)  # but for the fragments' copies


@pytest.mark.extended
def test_the_command_prints_one_json_object(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["plan", "goodput", "--chips", "1.2M", "--learners", "8", "--learner-steps", "192"]
    assert cli.run([*arguments, "--jobs", "1", "--json"]) == 0
    content = json.loads(capsys.readouterr().out)
    cells = content["cells"]
    assert [cell["published_goodput_percent"] for cell in cells] == [27, 58, 88]
    assert [cell["published_uptime_percent"] for cell in cells] == [27, 59, 100]
    assert all(0 < cell["goodput_percent"] <= cell["uptime_percent"] <= 100 for cell in cells)
    assert content["largest_difference_at_equal_shares"] is None
    assert cli.run([*arguments, "--jobs", "1"]) == 0
    printed = capsys.readouterr().out
    assert "Decoupled, 8 learners" in printed and "Largest deviation" in printed
    assert cli.run(["plan", "goodput", "--chips", "many"]) == 2
    assert "--chips" in capsys.readouterr().err
