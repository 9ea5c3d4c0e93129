"""The simulator charges the CPU time of merges, as `plan` and the interval rule do."""

import math
import time
from typing import Any

import pytest

import gossamer as gm
from gossamer.cluster.coordinator.monitoring.adviser import Adviser
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.decoupled.codec_costs import costs_with
from gossamer.decoupled.costs import COMPILED, FRAGMENT_S, SiteWork, partial_costs
from gossamer.lab.plan.estimate import estimate
from gossamer.lab.plan.model import planned_model
from gossamer.lab.plan.question import build_question
from gossamer.runtime.membership.protocol import Report
from gossamer.runtime.performance.bottlenecks import PERIODS, BottleneckWatch
from gossamer.runtime.performance.costs import ArithmeticTime, ModelSize, RoundSums
from harnesses.listeners import Advice

SIZE = 2_000_000_000
ROUNDS, H = 7, 30
FRAGMENTS = 6  # enough to overlap, and quicker to simulate than the 24 of this size
STREAMED_S = 1.225e-9 * SIZE  # the arithmetic of one GPU, which has no room for the state
TINY = planned_model("1M")


def simulated(
    step_s: float,
    ranks: int,
    cores: int,
    *,
    rounds: int = ROUNDS,
    size: int = SIZE,
    on_cpu: bool = False,
    plain_bf16: bool = False,
    **settings: Any,
) -> tuple[dict[str, Any], list[str]]:
    """Return the summary and the advice of two sites on links that are no limit."""
    advice = Advice()
    result = gm.simulate(
        method=gm.build_method("recommended", {"fragments": FRAGMENTS, **settings}),
        task=TINY,
        workers=2,
        rounds=rounds,
        network=gm.Network(bandwidth="1Tbit/s"),
        timing=gm.Timing(
            step_time=step_s,
            parameters=size,
            ranks=ranks,
            syncer_cores=cores,
            trains_on_cpu=on_cpu,
            plain_bf16=plain_bf16,
        ),
        measure=gm.Measure(every=0),
        numerics="none",
        listener=advice,
    )
    return result.summary, advice.lines


def interval_of(summary: dict[str, Any]) -> float:
    return summary["records"]["effective_inner_steps"]["mean"]


def planned_interval(
    step_s: float, ranks: int, cores: int, other_ranks: int = 0, **more: Any
) -> float:
    question = {
        "parameters": SIZE,
        "sites": [{"gpus": f"{ranks}xH100"}, {"gpus": f"{other_ranks or ranks}xH100"}],
        "network": {"bandwidth": "1Tbit/s"},
        "step_time": step_s,
        "step_tokens": 2**20,
        "tokens": ROUNDS * H * 2**20,
        "syncer_cores": cores,
    }
    return estimate(build_question(question | more), "recommended").effective_steps


def test_a_syncer_with_one_core_sets_the_interval_and_says_so() -> None:
    summary, lines = simulated(0.25, ranks=64, cores=1)
    steps = COMPILED.syncer_s(SIZE, 2) / 0.25
    assert interval_of(summary) == pytest.approx(steps, rel=0.2)
    assert planned_interval(0.25, ranks=64, cores=1) == pytest.approx(steps)
    (line,) = lines
    assert line.startswith("syncer 0 lacks CPU time") and "8 free cores" in line


@pytest.mark.extended
def test_with_enough_cores_the_loop_gives_a_twentieth_of_its_time_to_merges() -> None:
    summary, lines = simulated(0.25, ranks=64, cores=8, rounds=3, fragments=24)
    assert interval_of(summary) == pytest.approx(planned_interval(0.25, 64, 8), rel=0.25)
    assert 0.9 < summary["utilization"] < 0.96  # with the wait for the last merge
    assert lines == []


def test_a_loop_on_a_cpu_also_gives_time_to_the_arithmetic() -> None:
    step_s = 16.0
    on_gpu_s = FRAGMENTS * FRAGMENT_S + 0.5e-9 * SIZE
    cost_s = on_gpu_s + COMPILED.learner_s(SIZE)
    steps = math.ceil(cost_s / step_s / 0.05)
    assert steps > 2 * max(3, on_gpu_s / step_s / 0.05)
    summary, _ = simulated(step_s, ranks=1, cores=8, rounds=3, on_cpu=True)
    assert interval_of(summary) == pytest.approx(steps, rel=0.1)
    pauses_s = summary["blocked_time_s"] - summary["records"]["last_merge_s"]["mean"]
    assert pauses_s == pytest.approx(3 * H / steps * cost_s, rel=0.2)

    cpu = {"gpus": "1xCPU", "flops": "200GFLOPS", "memory": "64GB"}
    question = {"parameters": SIZE, "sites": [{"gpus": "1xH100"}, cpu], "network": "1Tbit/s"}
    question |= {"step_time": step_s, "step_tokens": 2**24, "tokens": ROUNDS * H * 2**24}
    assert estimate(build_question(question), "recommended").effective_steps == pytest.approx(steps)


def test_plain_bf16_weights_stop_the_loop_for_longer_and_merge_less_often() -> None:
    cost_s = 1.4e-9 * SIZE
    steps = cost_s / 6.0 / 0.05
    summary, _ = simulated(6.0, ranks=1, cores=8, rounds=3, plain_bf16=True)
    assert interval_of(summary) == pytest.approx(steps, rel=0.15)
    pauses_s = summary["blocked_time_s"] - summary["records"]["last_merge_s"]["mean"]
    assert pauses_s == pytest.approx(3 * H / steps * cost_s, rel=0.2)
    assert planned_interval(6.0, 1, 8, plain_bf16=True) == pytest.approx(steps, rel=0.15)
    assert planned_interval(6.0, 1, 8) < steps / 2


def test_a_syncer_uses_eight_cores_at_most() -> None:
    eight, many = (simulated(0.02, 512, cores, rounds=2)[0] for cores in (8, 64))
    assert many["time_s"] == eight["time_s"] < simulated(0.02, 512, 4, rounds=2)[0]["time_s"]


@pytest.mark.extended
def test_the_ranks_of_a_site_share_its_arithmetic() -> None:
    step_s = 0.1  # a round is shorter than the arithmetic of two ranks, whose GPUs have no room
    summary, lines = simulated(step_s, ranks=2, cores=8, rounds=12, size=2 * SIZE)
    merges = summary["records"]["merged_learners"]["count"] / FRAGMENTS  # of the whole model
    merge_s = summary["time_s"] / merges
    assert COMPILED.learner_s(SIZE) * 0.9 < merge_s < COMPILED.learner_s(SIZE) * 1.5
    planned = planned_interval(step_s, 2, 8, parameters=2 * SIZE)
    assert planned == pytest.approx(COMPILED.learner_s(SIZE) / step_s)
    assert [line.split(":")[0][8:] for line in lines] == [" lacks CPU time"]
    assert lines[0].startswith("worker") and "its ranks free cores" in lines[0]


def test_the_site_with_the_fewest_ranks_sets_the_planned_interval() -> None:
    step_s = 0.01
    steps = STREAMED_S / step_s
    assert planned_interval(step_s, ranks=8, cores=8, other_ranks=1) == pytest.approx(steps)


def test_the_papers_rule_charges_no_time_for_merges() -> None:
    settings = {"due_steps": 2, "fragments": 4}
    few, many = (simulated(0.25, 8, cores, rounds=2, **settings)[0] for cores in (1, 8))
    assert few["time_s"] == many["time_s"]
    assert few["train_time_s"] == pytest.approx(2 * H * 0.25)


def test_only_large_models_with_a_codec_have_the_kernels_costs() -> None:
    assert costs_with("ternary", SIZE) is costs_with("int4", SIZE) is COMPILED
    assert costs_with("ternary", 1e6) is costs_with("bf16", SIZE) is not COMPILED
    assert costs_with("none", SIZE) is costs_with("fp32", 1e6) is not COMPILED


@pytest.mark.parametrize(
    ("site", "pause_s", "dense_s", "partial_s"),
    [
        (SiteWork(model_values=1e9), 0.1, 0.1, 0.1),
        (SiteWork(model_values=8e9, ranks=8, plain_bf16=True), 0.15, 0.1, 0.1),
        (SiteWork(model_values=2e9), 0.5, 1.2, 1.2),
        (SiteWork(model_values=16e9, ranks=8), 0.5, 3, 1.2),
        (SiteWork(model_values=1e9, is_on_cpu=True), 3.5, 3, 11.2),
    ],
)
def test_a_site_pays_for_a_cpus_arithmetic_only_where_a_cpu_does_it(
    site: SiteWork, pause_s: float, dense_s: float, partial_s: float
) -> None:
    """The seconds for 1B values at each rank, as the manual has them."""
    assert site.pause_s(1e9 * site.ranks, 3, COMPILED) == pytest.approx(3 * FRAGMENT_S + pause_s)
    costs = site.costs(COMPILED)
    assert costs.learner_s(1e9) == pytest.approx(dense_s, rel=0.04)
    assert partial_costs(costs, 32, 255).learner_s(1e9) == pytest.approx(partial_s, rel=0.04)


@pytest.mark.parametrize(
    ("busy", "merged_steps", "said"),
    [
        (0.95, 90, "syncer 0 lacks CPU time"),
        (0.3, 90, "the links cannot"),
        (0.95, 0.5, "the links"),
    ],
)
@pytest.mark.parametrize("clock", ["total_s", "cpu_s"])
def test_slow_transfers_of_a_busy_syncer_are_not_the_links_fault(
    busy: float, merged_steps: float, said: str, clock: str
) -> None:
    watch = BottleneckWatch(gm.build_method("decoupled_diloco", {"inner_steps": H}), 2)
    size = ModelSize(numel=SIZE, num_bytes=4.0 * SIZE)
    rates = {(0, 2): size.num_bytes / 90, (1, 2): size.num_bytes / 90}
    lines = []
    for rounds in range(1, PERIODS + 4):
        merges = float(rounds), float(rounds * merged_steps)
        sums = RoundSums(rounds=rounds, train_s=30.0 * rounds, merges=merges)
        watch.arithmetic[2] = ArithmeticTime(**{clock: busy * 30 * rounds}, at_s=30.0 * rounds)
        lines += watch.look({0: sums, 1: sums}, lambda: rates, size)
    (line,) = lines
    assert line.startswith(said)


def test_the_coordinator_hears_how_long_a_process_has_computed() -> None:
    progress = ProcessProgress()
    adviser = Adviser(lambda: gm.build_method("recommended", {}), 2)
    progress.compute(lambda: time.sleep(0.05))  # as when it waits for a core
    report = Report.model_construct(worker=2, arithmetic=progress.arithmetic(cores=1))
    adviser.note(report)
    assert adviser._watch is not None and adviser._watch.arithmetic[2].total_s >= 0.05
    assert 0 < adviser._watch.arithmetic[2].cpu_s <= time.process_time()
