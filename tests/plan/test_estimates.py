"""What is planned from a few rounds is what a long simulation shows, and what papers have."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch

from gossamer.cli.plan.answer import needs_lines
from gossamer.errors import ConfigError
from gossamer.lab.plan import rank_costs
from gossamer.lab.plan.decision import best_for, best_of, choose_sites, decide, faster_without_loss
from gossamer.lab.plan.estimate import RunEstimate, all_methods, alone, estimate, planned_settings
from gossamer.lab.plan.evidence import nearest_published
from gossamer.lab.plan.links import network_of, network_of_pairs, scaled
from gossamer.lab.plan.model import count, planned_model, shape_for
from gossamer.lab.plan.question import Question, build_question
from gossamer.lab.plan.sweep import parse_sweep, with_value
from gossamer.methods import PAPER_SUBSET, build_method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.simulate import simulate
from gossamer.tasks.models.llama import SHAPES, Llama
from gossamer.training.layout import ParameterLayout


def question(**changes: Any) -> Question:
    sites = [{"gpus": gpus} for gpus in ("8xH100", "8xH100", "16xA100", "8xH200")]
    asked = {"parameters": "134M", "tokens": "2.7B", "sites": sites, "network": "50Mbit/s"}
    return build_question({**asked, **changes})


# -------------------------------------------------------------------------------------- the model


def test_a_shape_has_the_parameters_of_its_model() -> None:
    for name in ("llama-tiny", "llama-1.5b"):
        with torch.device("meta"):
            layout = ParameterLayout.of(Llama(SHAPES[name]))
        assert count(SHAPES[name]) == layout.numel == planned_model(name).num_parameters


@pytest.mark.parametrize("number", [134e6, 1.5e9, 7e9, 70e9, 1e12])
def test_a_number_gets_a_model_of_about_that_size(number: float) -> None:
    assert count(shape_for(number)) == pytest.approx(number, rel=0.05)


def test_the_subset_of_the_paper_is_43_percent_of_its_model() -> None:
    with torch.device("meta"):
        layout = ParameterLayout.of(planned_model("llama-1.5b").build())
    chosen = sum(part.stop - part.start for part in layout.select(PAPER_SUBSET))
    assert chosen / layout.numel == pytest.approx(0.43, abs=0.005)


# -------------------------------------------------------------------------------------- the links


def test_a_matrix_gives_sites_their_best_rates_and_pairs_their_own() -> None:
    network = network_of_pairs([[0, 4e6, 2e6], [8e6, 0, 1e6], [3e6, 5e6, 0]])
    assert [link.upload for link in network.workers] == [4e6, 8e6, 5e6]
    assert [link.download for link in network.workers] == [8e6, 5e6, 2e6]
    assert {(p.source, p.destination): p.bandwidth for p in network.pairs}[1, 2] == 1e6
    twice = scaled(network, 2)
    assert [link.upload for link in twice.workers] == [8e6, 16e6, 10e6]
    assert twice.pairs[0].bandwidth == 8e6 and scaled(twice, 0.5) == network


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (100, "a rate, a list, a table or a file"),
        ([100, 200], "a data rate with its unit"),
        ({"bandwidth": 100}, "a data rate with its unit"),
        (["1Gbit/s"] * 3, "one for each of the 2 sites"),
        ("links.toml", "no file"),
    ],
)
def test_links_that_say_nothing_are_refused(given: object, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        network_of(given, 2)


def test_files_are_looked_for_where_they_were_named(tmp_path: Path) -> None:
    links = '[network]\nbandwidth = "3Gbit/s"\n'
    (tmp_path / "links.toml").write_text(links)
    asked = {"parameters": "134M", "tokens": "2.7B", "sites": [{"gpus": "8xH100"}] * 2}
    found = build_question({**asked, "network": "links.toml"}, tmp_path, {"parameters"})
    assert found.network.bandwidth == 3e9 / 8
    with pytest.raises(ConfigError, match="no file"):
        build_question({**asked, "network": "links.toml"}, tmp_path, {"network"})


def test_a_plan_has_at_least_one_round() -> None:
    with pytest.raises(ConfigError, match=r"199M are less than one round .* takes 200M; lower"):
        question(tokens="199M", inner_steps=100, step_tokens="2M")


# ---------------------------------------------------------------------------------- the estimates


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "rounds"), [("diloco", 8), ("eager_diloco", 40), ("LocalM1M2", 20), ("fedac", 3)]
)
def test_a_plan_is_what_a_long_simulation_shows(method: str, rounds: int) -> None:
    asked = question(inner_steps=20, network=["50Mbit/s", "80Mbit/s", "40Mbit/s", "50Mbit/s"])
    summary = simulate(
        method=build_method(method, {"inner_steps": 20}), task=asked.model(), workers=4,
        rounds=rounds, network=asked.network, timing=asked.timing(), measure=Measure(every=0),
        numerics="none",
    ).summary  # fmt: skip
    planned = estimate(asked, method)
    num_rounds = asked.tokens / (20 * asked.step_tokens)
    round_s = summary["time_s"] / rounds + planned.pause_s  # a simulation has no pause
    assert planned.time_s == pytest.approx(round_s * num_rounds + planned.end_s, rel=0.05)
    utilization = summary["train_time_s"] / rounds / round_s
    assert planned.utilization == pytest.approx(utilization, abs=0.03)
    num_bytes = summary["bytes_sent"] / rounds * num_rounds
    assert planned.num_bytes == pytest.approx(num_bytes, rel=0.1)  # the first round may have none


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "parameters", "network"),
    [
        ("recommended", "8B", "1Gbit/s"),
        ("recommended", "134M", "50Mbit/s"),
        ("LocalM1M2", "134M", "50Mbit/s"),
    ],
)
def test_a_plan_counts_the_end_that_a_simulation_shows(
    method: str, parameters: str, network: str
) -> None:
    given = {"inner_steps": 20, "payload_dtype": "fp32", "coordinator_host": "hub"}
    asked = question(parameters=parameters, network=network, step_time=100, **given)
    built = build_method(method, planned_settings(asked, method))
    records = simulate(
        method=built, task=asked.model(), workers=4, rounds=3, timing=asked.timing(),
        network=asked.links(built.num_syncers), numerics="none", as_programs=True,
    ).summary["records"]  # fmt: skip
    end_s = sum(records[name]["mean"] for name in {"last_merge_s", "final_model_s"} & {*records})
    assert estimate(asked, method).end_s == pytest.approx(end_s, rel=0.25)


@pytest.mark.extended
@pytest.mark.parametrize(("network", "rounds"), [("100Mbit/s", 3), ("5Mbit/s", 20)])
def test_a_plan_has_the_interval_and_the_last_merge_of_the_preset(
    network: str, rounds: int
) -> None:
    """That merge is precise on the faster link only."""
    asked = question(network=network, step_time=4, coordinator_host="hub")
    timing = asked.timing().model_copy(update={"payload_dtype": None})
    records = simulate(
        method=build_method("recommended", {}), task=asked.model(), workers=4, rounds=rounds,
        timing=timing, network=asked.links(1), numerics="none", measure=Measure(every=0),
    ).summary["records"]  # fmt: skip
    planned = estimate(asked, "recommended")
    steps, end_s = (records[name]["mean"] for name in ("effective_inner_steps", "last_merge_s"))
    interval = planned.merge_size * planned.effective_steps
    assert (interval, planned.end_s) == pytest.approx((steps, end_s), rel=0.25)


def test_frequent_merges_pause_a_planned_run_for_a_twentieth_at_most() -> None:
    given = {"parameters": "8B", "network": "10Gbit/s", "step_time": 4, "checkpoint_every": 0}
    planned = estimate(question(**given, step_tokens="1M"), "recommended")
    assert planned.effective_steps < 10 and 0 < planned.pause_share < 0.05


def test_a_syncer_has_room_for_the_precise_answers_of_a_last_merge() -> None:
    asked = question(parameters="8B", step_tokens="1M")
    few, int8 = (estimate(asked, f"recommended{end}").syncer for end in ("", ":codec=int8"))
    assert few.memory == pytest.approx(int8.memory + 2 * 8e9, rel=0.01)  # with its kept errors


def test_without_a_thin_link_the_time_is_that_of_the_operations() -> None:
    sites = [{"gpus": "8xH100"}] * 2
    asked = question(sites=sites, network="8Tbit/s", parameters="7B", tokens="140B", price=2.0)
    planned, single = estimate(asked, "diloco"), alone(asked, asked.sites[0])
    assert single.time_s == pytest.approx(6 * 7e9 * 140e9 / (8 * 989e12 * 0.4))
    assert planned.time_s == pytest.approx(single.time_s / 2 + 700 * planned.pause_s, rel=1e-3)
    assert planned.cost == pytest.approx(16 * 2.0 * planned.time_s / 3600)
    assert planned.memory == pytest.approx(6 * 4 * 7e9, rel=1e-3)  # with anchor and momentum


@pytest.fixture
def round_costs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set round numbers: for 1B parameters 8 s of arithmetic, and 1 s to copy a vector."""
    monkeypatch.setattr(rank_costs, "PAUSE_S_PER_PARAMETER", 8e-9)
    monkeypatch.setattr(rank_costs, "CODEC_PAUSE_FACTOR", 1.5)
    monkeypatch.setattr(rank_costs, "SHARDED_PAUSE_FACTOR", 1.0)
    monkeypatch.setattr(rank_costs, "DIRECTING_SHARE", 0.0)
    monkeypatch.setattr(rank_costs, "CHECKPOINT_COPY_BYTES_PER_S", 4e9)
    monkeypatch.setattr(rank_costs, "TEMPORARIES_SHARE", 0.5)


def two_sites(**changes: Any) -> Question:
    """Return a question for 10 rounds of 10 s of training, with links that take no time."""
    sites = [{"gpus": "2xH100"}, {"gpus": "8xH100"}]
    asked = {"parameters": "1B", "tokens": "200M", "inner_steps": 10, "step_time": "1s"}
    asked |= {"checkpoint_every": 1}
    return question(**{**asked, "sites": sites, "network": "8Tbit/s", **changes})


@pytest.mark.usefixtures("round_costs")
@pytest.mark.parametrize(
    ("method", "dtype", "pause_s"),
    [  # a checkpoint has the parameters, two moments, and the method's vectors
        ("diloco", "fp32", (8 + 5) / 2),  # all wait for the site of two ranks
        ("diloco", "bf16", (1.5 * 8 + 5) / 2),
        ("data_parallel", "fp32", (10 * 8 + 3) / 2),  # an exchange in each step
        # Each site for itself, with one merge in a round: its kernels, and 24 hand-offs.
        ("decoupled_diloco", "fp32", (0.1 + 4) * (1 / 2 + 1 / 8) / 2 + 24 * 0.006),
    ],
)
def test_the_pause_lengthens_each_round(method: str, dtype: str, pause_s: float) -> None:
    planned = estimate(two_sites(payload_dtype=dtype), method)
    assert planned.pause_s == pytest.approx(pause_s, rel=1e-3)
    assert planned.time_s == pytest.approx(10 * (10 + pause_s) + planned.ending_s, rel=0.02)
    assert planned.utilization == pytest.approx(100 / planned.time_s, rel=0.02)
    assert planned.pause_share == pytest.approx(pause_s / (10 + pause_s), rel=0.02)


@pytest.mark.usefixtures("round_costs")
@pytest.mark.parametrize(
    ("gpus", "pause_s"), [("1xH100", 8), ("4xH100", 1.5 * 8 / 4 + 1), ("8xH100", 1.5 * 8 / 8 + 1)]
)
def test_only_a_sharded_site_pays_for_directing_its_ranks(
    gpus: str, pause_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rank_costs, "SHARDED_PAUSE_FACTOR", 1.5)
    monkeypatch.setattr(rank_costs, "DIRECTING_SHARE", 0.5)
    monkeypatch.setattr(rank_costs, "DIRECTED_PARAMETERS_MAX", 250e6)  # 1 s with any ranks
    asked = two_sites(sites=[{"gpus": gpus}] * 2, payload_dtype="fp32", checkpoint_every=0)
    assert estimate(asked, "diloco").pause_s == pytest.approx(pause_s, rel=1e-3)


@pytest.mark.usefixtures("round_costs")
def test_ranks_divide_the_host_memory_of_their_site() -> None:
    diloco, decoupled = (estimate(two_sites(), name) for name in ("diloco", "decoupled_diloco"))
    site = (1.5 * 3 + 5) * 4e9  # parameters, anchor and momentum; a checkpoint with two moments
    assert diloco.rank_host_memory == pytest.approx((site / 2, site / 8), rel=1e-3)
    assert diloco.syncer is None and decoupled.syncer is not None
    merging = (2 + 4) * 4e9 / 24  # two decoded answers and four copies of a fragment
    further = 4e9 / 2  # answers to other open pulls
    assert decoupled.syncer.memory == pytest.approx(2 * 4e9 + merging + further + 1.04e9, rel=1e-3)


def test_failures_cost_their_time() -> None:
    calm = estimate(two_sites(disk_rate="20MB/s"), "diloco")
    rough = estimate(two_sites(disk_rate="20MB/s", failures=10.0, failure_time="50min"), "diloco")
    lost = 10 * 10 / (365 * 24)  # 10 GPUs, and an hour each time with the 10 min for 12 GB
    training_s = calm.time_s - calm.ending_s
    assert rough.time_s - calm.time_s == pytest.approx(lost * training_s, rel=1e-3)


def test_the_slowest_disk_writes_the_final_model_once_in_fp32() -> None:
    sites = [{"gpus": "16xH100"}, {"gpus": "32xH100"}]  # of two and four machines
    slow, fast = (
        estimate(two_sites(sites=sites, disk_rate=rate, checkpoint_every=0), "diloco")
        for rate in ("20MB/s", "200MB/s")
    )
    assert slow.time_s - fast.time_s == pytest.approx(100 - 10, rel=1e-3)
    assert slow.ending_s - fast.ending_s == pytest.approx(100 - 10, rel=1e-3)


def test_all_methods_that_communicate_are_planned() -> None:
    names = all_methods()
    assert {
        "gasloc",
        "decoupled_diloco",
        "streaming_diloco",
        "GlobalM1LocalM2",
        "sparseloco",
    } <= set(names)
    assert "factored_gossip" not in names and "storm" not in names and len(names) > 24


# ----------------------------------------------------------------------------------- the decision


def test_a_published_run_speaks_for_easier_ones() -> None:
    found = nearest_published("diloco", 1.5e9, 8, 100)
    assert found is not None and found.increase == pytest.approx(0.0216, abs=2e-4)  # 18.65, 17.53
    assert found.covers(4, 30) and not found.covers(8, 200) and not found.covers(16, 100)
    assert nearest_published("storm", 1.5e9, 8, 100) is None
    small = nearest_published("diloco", 16e6, 4, 2)
    assert small is not None and small.workers == 8  # not the smallest model, with 32 workers


def made(method: str, time_s: float, increase: float | None) -> RunEstimate:
    return RunEstimate(method, 100, time_s, 0.5, 1.0, None, 1.0, True, None, loss_increase=increase)


def test_the_shortest_run_with_its_extra_tokens_wins() -> None:
    """5 % more loss take about 2.2 times the tokens, and 2 % about 1.4 times."""
    asked = question()
    quick, fine, unknown = made("a", 10, 0.05), made("b", 20, 0.02), made("c", 5, None)
    assert best_of(asked, [quick, fine, unknown]) == quick
    assert best_of(asked, [replace(quick, time_s=15), fine]) == fine
    assert best_of(asked.changed({"extra_loss": 0.03}), [quick, fine]) == fine
    assert best_of(asked, [made("e", 1, 0.5), unknown]) is None  # out of reach
    preset = made("recommended", 20.4, 0.02)
    assert best_of(asked, [fine, preset]) == preset  # the other is not clearly better
    assert best_of(asked, [fine, replace(preset, time_s=21)]) == fine
    assert best_of(asked, [replace(fine, fits=False), unknown]) is None


def test_the_answer_changes_with_the_links() -> None:
    sites, methods = [{"gpus": "8xA100"}] * 4, ("diloco", "GlobalM1")
    asked = question(sites=sites, network="100Mbit/s", inner_steps=100, codec="bf16", tokens="40B")
    found = [estimate(asked, method) for method in methods]
    decision = decide(asked, found, lambda questions: [best_for(methods, q) for q in questions])
    assert decision.best is not None and decision.best.method == "GlobalM1"
    slower, faster = decision.changes
    assert slower.method == "alone" and slower.time_s == decision.sites[0].time_s
    there = with_value(asked, "network.bandwidth", 400e6 / 8)
    assert faster.time_s == min(estimate(there, method).equal_loss_time_s for method in methods)


def test_a_swept_latency_replaces_those_of_the_sites() -> None:
    def planned(latencies: list[str]) -> Question:
        links = [f"1Gbit/s,latency={latency}" for latency in latencies]
        return question(sites=[{"gpus": "8xA100"}] * 2, network=links, inner_steps=30)

    near = planned(["5ms", "20ms"])
    swept_s = estimate(with_value(near, "network.latency", 0.4), "diloco").time_s
    assert swept_s == pytest.approx(estimate(planned(["400ms"] * 2), "diloco").time_s)
    assert swept_s > estimate(near, "diloco").time_s


def test_sites_with_slow_links_are_left_out() -> None:
    rates = ["1Gbit/s", "1Gbit/s", "20Mbit/s", "10Mbit/s"]
    asked = question(network=rates, inner_steps=30)

    def bests_of(questions: list[Question]) -> list[RunEstimate | None]:
        return [estimate(one, "diloco") for one in questions]

    chosen, left_out = choose_sites(asked, bests_of)
    assert [site.gpus for site in chosen.sites] == ["8xH100", "8xH100"]
    assert [found.site.gpus for found in left_out] == ["8xH200", "16xA100"]
    two = question(network=rates[:2], sites=[{"gpus": "8xH100"}] * 2, inner_steps=30)
    assert estimate(chosen, "diloco") == estimate(two, "diloco")
    for other in (asked.changed({"all_sites": True}), question(network="1Gbit/s", inner_steps=30)):
        assert choose_sites(other, bests_of) == (other, [])


def test_gpus_stay_as_fast_as_a_measured_step_time_says() -> None:
    """With fewer sites or more tokens each has more to do in a step."""
    sites = [{"gpus": "8xH100"}] * 3 + [{"gpus": "24xH100"}]
    rates = ["1Gbit/s", "1Gbit/s", "1Gbit/s", "10Mbit/s"]
    asked = question(sites=sites, network=rates, step_time="1s")
    fewer = asked.without_slowest_link()
    assert fewer is not None and fewer[1].step_times() == pytest.approx([2.0] * 3)
    assert alone(fewer[1], fewer[1].sites[0]).time_s == alone(asked, asked.sites[0]).time_s
    assert with_value(asked, "step_tokens", 4e6).step_time == pytest.approx(2.0)
    assert with_value(asked, "step_time", 3.0).step_time == 3.0


def test_a_faster_method_without_a_loss_for_so_many_sites_is_named() -> None:
    asked = question(sites=[{"gpus": "8xH100"}] * 4)
    found = [made("diloco", 10, None), made("b", 5, None)]
    decision = decide(asked, [], lambda questions: [None] * len(questions))
    assert decision.stays_alone
    assert faster_without_loss(decision, found) == found[:1]


def test_a_sweep_goes_in_equal_factors() -> None:
    key, values, labels = parse_sweep("network.bandwidth=10Mbit/s..10Gbit/s")
    assert key == "network.bandwidth" and labels[0] == "10Mbit/s" and labels[-1] == "10Gbit/s"
    factors = [b / a for a, b in pairwise(values)]
    assert all(factor == pytest.approx(10**0.5, rel=0.05) for factor in factors)
    for text in ("network.bandwidth=1..2", "inner_steps=9..3", "sites=1,2", "inner_steps"):
        with pytest.raises(ConfigError, match="--sweep"):
            parse_sweep(text)


def test_whole_weights_count_where_they_leave_a_machine() -> None:
    sites = [{"gpus": "8xH100", "host": host} for host in "abc"]
    beside = question(sites=sites, coordinator_host="a")
    apart = question(sites=sites, coordinator_host="hub")
    model_s = 32 * beside.num_trained / 50e6
    near = estimate(beside, "recommended").transfers
    assert (near.syncer_s, near.delivery_s, near.num_bytes) == (0, 0, 0)
    assert near.unseeded_s == pytest.approx(2 * model_s)
    far = estimate(apart, "recommended").transfers
    assert (far.syncer_s, far.delivery_s) == pytest.approx((model_s, model_s))
    kept, delivered = (estimate(asked, "diloco") for asked in (beside, apart))
    assert delivered.time_s - kept.time_s == pytest.approx(model_s)
    assert 3 * (delivered.num_bytes - kept.num_bytes) == pytest.approx(4 * beside.num_trained)


@pytest.mark.parametrize(
    ("rate", "measured_s"), [("1Gbit/s", (277, 274)), ("200Mbit/s", (392, 526))]
)
def test_a_best_model_and_an_ema_take_about_their_benchmarked_times(
    rate: str, measured_s: tuple[int, int]
) -> None:
    """The times are those of `benchmarks/same_model/restarts.py events`."""
    transfers = estimate(question(parameters="8B", network=rate), "diloco").transfers
    assert (transfers.best_model_s, transfers.ema_s) == pytest.approx(measured_s, rel=0.2)


@pytest.mark.parametrize(("rate", "is_shown"), [("50Mbit/s", True), ("10Gbit/s", False)])
def test_a_plan_names_a_long_transfer_at_the_end(rate: str, is_shown: bool) -> None:
    asked = question(network=rate)
    lines = needs_lines(asked, estimate(asked, "diloco"))
    assert any("EMA" in line for line in lines) == is_shown
