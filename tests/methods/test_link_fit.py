"""The gossip presets average slices on slow links, and keep their own exchanges on fast ones."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from gossamer.comm.slow_links.slice_average import SliceAverage
from gossamer.core.metrics import EFFECTIVE_STEPS
from gossamer.core.seeding import torch_stream
from gossamer.errors import ConfigError
from gossamer.lab.plan.estimate import estimate
from gossamer.lab.plan.question import build_question
from gossamer.methods import Method, build_method
from gossamer.report.over_seeds import over_seeds
from gossamer.report.tables import remarks
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, JoinAt, SlowPhase
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.toy import PureNoise
from gossamer.training.settings import Training
from harnesses.stops import assert_same, stopped_again_and_again
from harnesses.thread_sites import train_sites
from harnesses.toy_tasks import Quadratic

PRESETS = ("factored_gossip-auto", "gasloc-auto")
SGD = Training(optimizer="sgd", learning_rate=0.1, schedule="constant", clip_norm=0, weight_decay=0)
WORKERS = 3
SIZE = 6000
ROUND_S = 12
PARAMETERS = 8e9
FINAL_BYTES = 2 * (WORKERS - 1) * PARAMETERS / 2  # of all workers, in an all-reduce of int4


def preset(name: str = "gasloc-auto", **given: Any) -> Method:
    return build_method(name, given)


def run(method: Method, link: str = "500Mbit/s", **given: Any) -> SimulationResult:
    defaults = {
        "task": PureNoise(SIZE),
        "training": SGD,
        "network": Network(bandwidth=link),
        "timing": Timing(step_time=1.0, parameters=PARAMETERS),
        "workers": WORKERS,
        "rounds": 6,
    }
    return simulate(
        method=method, measure=Measure(every=0), cuts_averages=False, **defaults | given
    )


def per_round(result: SimulationResult, name: str) -> list[float]:
    return [event.get(name) for event in result.history if event["kind"] == "round"]


@pytest.mark.parametrize("name", PRESETS)
@pytest.mark.parametrize("megabits", [1000, 200])
def test_slices_fill_a_slow_link_and_nobody_waits(name: str, megabits: int, notices: Any) -> None:
    result = run(preset(name), f"{megabits}Mbit/s", task=PureNoise(10**6), numerics="none")
    bytes_per_s = megabits * 1e6 / 8
    ends = per_round(result, "time_s")
    assert ends[0] < 2.5 * ROUND_S
    assert ends[-1] - ends[0] == pytest.approx(5 * ROUND_S, rel=0.02)
    sent = result.ledger.total(round_index=5, sender=0)
    assert 0.8 < sent / (ROUND_S * bytes_per_s) < 1
    final_s = result.summary["time_s"] - ends[-1]
    assert final_s == pytest.approx(FINAL_BYTES / WORKERS / bytes_per_s, rel=0.05)
    assert len(notices.texts("slice_averages")) == 1


@pytest.mark.parametrize("name", PRESETS)
def test_fast_links_give_the_bits_of_the_methods_own_rounds(name: str) -> None:
    far = Network(bandwidth="50Gbit/s", latency="200ms")
    fitted = run(preset(name), network=far, rounds=3)
    fixed = run(preset(name, merge_every="round"), network=far, rounds=3)
    assert torch.equal(fitted.parameters, fixed.parameters)


def test_slices_replace_exchanges_that_would_double_the_time(notices) -> None:
    run(preset(), "8Gbit/s", rounds=2, task=PureNoise(10**6), numerics="none")
    assert notices.texts("slice_averages")


def test_plain_averages_of_slices_lose_no_step() -> None:
    task = PureNoise(SIZE)
    result = run(preset(step_factor="off"), "1700Mbit/s", task=task)
    assert max(per_round(result, EFFECTIVE_STEPS)[1:]) <= 15  # so there is no momentum
    gradients = (task.train_batch(w, step) for w in range(WORKERS) for step in range(6 * 12))
    expected = -SGD.learning_rate * sum(gradients) / WORKERS
    assert (result.averaged["weight"] - expected).norm() < 0.13 * expected.norm()  # of int4


@pytest.mark.extended
def test_the_model_nears_the_optimum_of_the_weighted_data() -> None:
    task = Quadratic(SIZE, WORKERS, heterogeneity=1.0, condition=1)
    weights = (0.8, 0.19, 0.01)
    training = SGD.model_copy(update={"data_weights": weights, "learning_rate": 0.01})
    result = run(preset(step_factor="off"), task=task, training=training, rounds=30)
    optimum = torch.tensor(weights) @ task.optima
    assert (result.averaged["weight"] - optimum).norm() < 0.15 * optimum.norm()
    apart = (result.parameters[0] - result.parameters[1]).norm()
    assert apart < 0.6 * (task.optima[0] - task.optima[1]).norm()


@pytest.mark.parametrize(("step_factor", "outer_rate"), [("auto", 1.0), ("off", 0.7)])
def test_momentum_lowers_the_outer_rate_if_the_inner_one_is_fixed(
    step_factor: str, outer_rate: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = []
    monkeypatch.setattr(SliceAverage, "apply", lambda _, outer: steps.append(outer))
    run(preset(step_factor=step_factor), rounds=30, numerics="none")
    assert steps[-1] == pytest.approx((outer_rate, 0.5), abs=0.05)


def test_a_slow_first_round_does_not_hide_slow_links() -> None:
    compiling = Faults(slow=[SlowPhase(worker=0, start=0, duration=2000, factor=2000)])
    result = run(preset(), faults=compiling, network=Network(bandwidth="500Mbit/s", deadline=4000))
    assert result.ledger.total(kind="mix") == result.ledger.total(kind="mix", round_index=0) > 0
    assert result.ledger.total(kind="final") == pytest.approx(FINAL_BYTES, rel=0.05)


@pytest.mark.parametrize("speeds", [(1, 0.5, 0.8), (0.25, 1, 1)])
def test_the_slowest_workers_round_sizes_the_slices(speeds: tuple[float, ...]) -> None:
    timing = Timing(step_time=1.0, parameters=PARAMETERS, speeds=speeds)
    result = run(preset(), "200Mbit/s", task=PureNoise(10**6), timing=timing, numerics="none")
    link_bytes = ROUND_S / min(speeds) * 200e6 / 8
    assert result.ledger.total(round_index=5, sender=0) == pytest.approx(0.9 * link_bytes, rel=0.05)


def test_slices_follow_the_time_that_a_round_has_both_ways() -> None:
    slow = Faults(slow=[SlowPhase(worker=0, start=60, duration=200, factor=3)])
    given = {"task": PureNoise(10**6), "numerics": "none", "rounds": 13}
    _, first, *between, last = per_round(
        run(preset(), "200Mbit/s", faults=slow, **given), EFFECTIVE_STEPS
    )
    assert min(between) == pytest.approx(first / 3, rel=0.05)
    assert last == pytest.approx(first, rel=0.05)


@pytest.mark.extended
@pytest.mark.parametrize("name", PRESETS)
def test_joiners_keep_the_global_weights_of_the_others(name: str) -> None:
    faults = Faults(crashes=[CrashAt(worker=1, start=50, return_after=5)], joins=[JoinAt(start=70)])
    result = run(preset(name), faults=faults, rounds=12)
    assert result.workers == (0, 1, 2, 3)
    assert result.ledger.total(kind="slice", sender=3)
    # With any difference, the final average would be in fp32.
    assert result.ledger.total(kind="final") == pytest.approx(1.5 * FINAL_BYTES, rel=0.05)


@pytest.mark.extended
def test_a_run_resumes_anywhere(tmp_path: Path) -> None:
    sliced = partial(run, preset("factored_gossip-auto"), rounds=4)
    assert_same(stopped_again_and_again(sliced, tmp_path), sliced())


def test_given_settings_of_a_round_are_not_overruled() -> None:
    for given in {"inner_steps": 12}, {"topology": "ring"}, {"local_steps": "by_time"}:
        assert preset(**given).merge_every == "round"
    with pytest.raises(ConfigError, match='"auto" needs local_steps = "equal"'):
        preset(local_steps="by_time", merge_every="auto")


@pytest.mark.extended
@pytest.mark.parametrize(("name", "link"), [*zip(PRESETS, ("1Gbit/s", "200Mbit/s"), strict=True)])
def test_the_plan_has_the_time_and_traffic_of_a_simulation(name: str, link: str) -> None:
    sites = [{"gpus": "8xH100"}] * WORKERS
    asked = {"parameters": "8B", "sites": sites, "network": link, "step_time": "1s"}
    question = build_question(asked | {"step_tokens": 60_000, "tokens": 60_000 * 12 * 25})
    planned = estimate(question, name)
    timing = Timing(step_time=max(question.step_times()), parameters=PARAMETERS)
    given = {"task": PureNoise(10**6), "numerics": "none", "rounds": 25}
    summary = run(preset(name), link, timing=timing, **given).summary
    uncharged_s = planned.num_rounds * planned.pause_s + planned.transfers.writing_s
    assert planned.time_s - uncharged_s == pytest.approx(summary["time_s"], rel=0.05)
    assert planned.num_bytes == pytest.approx(summary["bytes_sent"], rel=0.05)


@pytest.mark.extended
def test_programs_get_one_model_whatever_their_ranks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    method = preset("factored_gossip-auto", step_factor="off")
    monkeypatch.setattr("gossamer.comm.slow_links.link_fit._PROBE_SHARES", (0.01,))
    monkeypatch.setattr("gossamer.comm.slow_links.link_fit.is_too_slow", lambda *_: True)
    monkeypatch.setattr("gossamer.comm.slow_links.link_fit.fitting_share", lambda **_: 0.8)
    sharded = train_sites(tmp_path / "sharded", method, (2, 1)).weights
    assert torch.equal(sharded, train_sites(tmp_path / "whole", method, (1, 1)).weights)
    goals = [torch.randn(sharded.shape, generator=torch_stream(0, worker)) for worker in range(2)]
    expected = (1 - 0.99**36) * sum(goals) / 2  # of the harness's 36 steps of SGD
    assert 0.01 < (sharded - expected).norm() / expected.norm() < 0.2  # rounded, so in slices


def test_a_table_names_the_runs_in_which_slices_replaced_the_gossip() -> None:
    def row(label: str, link: str, seed: int) -> dict[str, Any]:
        summary = run(preset(), link, rounds=3, seed=seed, numerics="none").summary
        return {**summary, "label": label, "failure": None}

    slow = [row("thin", "500Mbit/s", 0), row("thin", "900Mbit/s", 1)]
    fast = [row("wide", "1000Gbit/s", 0)]
    for rows in [slow[0], *fast], over_seeds([slow, fast]):
        (line,) = (line for line in remarks(rows) if "all-reduce of slices" in line)
        assert line.startswith("thin: ")
