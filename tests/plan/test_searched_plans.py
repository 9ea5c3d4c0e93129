"""The planner's search, its rule for the loss, fine-tuning, and the needs of a run."""

import math
from itertools import pairwise, product
from pathlib import Path
from typing import Any

import pytest

from gossamer.decoupled.costs import MergeCosts
from gossamer.errors import ConfigError
from gossamer.lab.plan import rank_costs
from gossamer.lab.plan.decision import best_for
from gossamer.lab.plan.estimate import estimate, planned_settings
from gossamer.lab.plan.evidence import INT4_INCREASE, PUBLISHED, loss_increase
from gossamer.lab.plan.question import Question, build_question
from gossamer.lab.plan.start import start_together
from gossamer.methods import build_method
from gossamer.program.loaders.batch_division import BatchDivision
from gossamer.recipe.loading import build_recipe, split_method, variant
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.simulate import simulate
from harnesses.tiers import scheduled

LLAMA_3 = {"vocab_size": 128256, "dim": 4096, "num_layers": 32, "num_heads": 32}
LLAMA_3 |= {"num_kv_heads": 8, "ffn_dim": 14336}
LORA = {"parameters": LLAMA_3, "lora": 16, "tokens": "50M", "network": "20Mbit/s"}
LORA |= {"sites": [{"gpus": "RTX4090"}] * 2}
LONG = {"tokens": "600B"}
LARGE = {"parameters": "70B", "tokens": "1.4T", "sites": [{"gpus": "64xH100"}] * 4}


def question(**changes: Any) -> Question:
    asked = {"parameters": "7B", "tokens": "140B", "sites": [{"gpus": "8xH100"}] * 3}
    return build_question({**asked, "network": "1Gbit/s", **changes})


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("changes", [LORA, {}, LARGE], ids=["lora", "7B", "70B"])
@pytest.mark.parametrize("method", ["GlobalM1", "decoupled_diloco", "diloco", "sparseloco"])
def test_no_hand_set_value_beats_the_search(changes: dict[str, Any], method: str) -> None:
    asked = question(**changes)
    best = best_for([method], asked)
    assert best is not None
    for steps, codec in product((4, 12, 25, 50, 100, 250), ("fp32", "int8", "int4")):
        other = estimate(asked.changed({"inner_steps": steps, "payload_dtype": codec}), method)
        assert best.equal_loss_time_s <= 1.02 * other.equal_loss_time_s


@pytest.mark.extended
@pytest.mark.parametrize(
    ("expected", "sites", "changes"),
    [
        ("recommended", 3, {"tokens": "40B"}),
        ("recommended", 3, {}),
        ("recommended", 2, LORA),
        ("recommended", 2, LORA | {"network": "200kbit/s"}),  # the search has no fewer bits
        ("GlobalM1", 16, LONG | {"network": "500Mbit/s", "spread_syncers": False}),
        *scheduled(("gasloc", 4, LONG | {"network": ["10Gbit/s"] * 3 + ["5Mbit/s"]})),
    ],
)
def test_each_system_wins_somewhere(expected: str, sites: int, changes: dict[str, Any]) -> None:
    asked = question(**{"sites": [{"gpus": "8xH100"}] * sites, **changes})
    best = best_for(["GlobalM1", "gasloc", "decoupled_diloco", "recommended"], asked)
    assert best is not None and best.method == expected


def test_decoupled_diloco_is_started_as_the_preset_with_the_planned_steps() -> None:
    asked = question(**LORA, inner_steps=6, codec="int8")
    prepare = start_together(asked, estimate(asked, "decoupled_diloco")).commands[1].split()
    started = build_method(*split_method(prepare[prepare.index("--method") + 1]))
    planned = {"inner_steps": 6, "codec": "int8", "codec_down": "int8"}
    assert started == build_method("recommended", planned)


@pytest.mark.parametrize("sites", [2, 4, 8])
def test_the_preset_has_the_rounds_of_a_program_that_accumulates(sites: int) -> None:
    division = BatchDivision(None, sites, by_default=True)
    assert division.lower_accumulation(8, by_epochs=True) == 8 // sites
    in_run = build_method("recommended", {}).with_batch_divisor(round(division.divisor))
    steps = 24_000
    asked = question(sites=[{"gpus": "8xH100"}] * sites, tokens=steps * 2e6, network="100Gbit/s")
    found = estimate(asked, "recommended")
    assert found.inner_steps == in_run.inner_steps == 30 * sites
    assert found.num_rounds == pytest.approx(steps / in_run.inner_steps)
    assert (found.codec, found.effective_steps) == ("ternary", pytest.approx(steps / 1000))
    assert found.loss_increase == pytest.approx(
        (loss_increase("diloco", sites, steps / 1000, steps) or 0) + INT4_INCREASE
    )
    start = start_together(asked, found)
    assert "--set train.global_batch=keep" in start.commands[1]
    assert "--method" not in start.commands[1]  # which would end the frequent merges
    assert found.token_factors is not None
    assert start.rounds == math.ceil(found.num_rounds * found.token_factors.high)


def test_a_given_number_of_inner_steps_is_not_multiplied() -> None:
    found = estimate(question(inner_steps=50, network="100Gbit/s"), "recommended")
    assert (found.inner_steps, found.effective_steps) == (50, 50)


def test_a_number_of_local_steps_is_not_taken_for_gaslocs_setting() -> None:
    assert estimate(question(**LORA), "dsgd").utilization > 0


def test_given_values_are_kept() -> None:
    by_steps = best_for(["diloco"], question(inner_steps=7))
    assert by_steps is not None and (by_steps.inner_steps, by_steps.codec) == (7, "int4")
    by_codec = best_for(["diloco"], question(codec="fp32"))
    assert by_codec is not None and by_codec.codec == "fp32" and by_codec.inner_steps > 100
    by_loss = best_for(["diloco"], question(extra_loss=0.0012))
    assert by_loss is not None and 0 < (by_loss.loss_increase or 0) <= 0.0012


def test_a_codec_that_a_run_warns_of_is_not_recommended() -> None:
    assert best_for(["LocalM1M2"], question(codec="int4")) is None
    best = best_for(["LocalM1M2"], question(network="100Mbit/s"))
    assert best is not None and best.codec == "int8"


def test_the_loss_is_near_all_published_runs_of_large_models() -> None:
    for run in PUBLISHED:
        if run.parameters > 500e6 and run.inner_steps > 1:
            found = loss_increase(run.method, run.workers, run.inner_steps, 1e5)
            assert found == pytest.approx(run.increase, abs=0.011), run


def test_the_loss_has_no_jumps() -> None:
    scales = [1.01**i for i in range(700)]
    for runs in ([(x, 1e5) for x in scales], [(5, 1e5 / x) for x in scales]):
        losses = [loss_increase("gasloc", 4, *run) or 0 for run in runs]
        assert all(1 - 1e-9 <= b / a <= 1.01 for a, b in pairwise(losses))


def test_lora_sends_and_saves_only_its_adapters() -> None:
    asked = question(**LORA, inner_steps=10, codec="int8")
    assert asked.num_trained == 41_943_040  # 16 x 32 x (2 x 8192 + 2 x 5120 + 3 x 18432)
    found = estimate(asked, "diloco")
    assert found.fits and found.memory == pytest.approx(2 * 8.03e9 + 24 * 42e6, rel=0.01)
    assert found.num_bytes == pytest.approx(100 * 42e6, rel=0.01)
    assert found.checkpoints and found.checkpoints.size == pytest.approx(20 * 42e6, rel=0.01)
    train_s = 4 * 8.03e9 * 50e6 / (2 * 0.4 * 165e12)
    assert found.time_s * found.utilization == pytest.approx(train_s, rel=0.01)
    assert not estimate(asked.changed({"lora": None}), "diloco").fits


def test_the_slowest_gpu_gets_a_whole_sequence() -> None:
    sites = [{"gpus": "1024xH100"}, {"gpus": "512xA100"}]
    asked = question(sites=sites, sequence_length=4096)
    assert asked.step_tokens * asked.shares()[1] / 512 == pytest.approx(4096)
    with pytest.raises(ConfigError, match="less than one sequence of 4096 tokens; raise it to"):
        question(sites=sites, sequence_length=4096, step_tokens="2M")


@pytest.mark.extended
def test_merges_are_as_rare_as_in_a_simulation() -> None:
    asked = question(network="250Mbit/s", inner_steps=30, codec="int8", coordinator_host="other")
    summary = simulate(
        method=build_method("decoupled_diloco", {"inner_steps": 30}), task=asked.model(), workers=3,
        rounds=8, network=asked.links(1), timing=asked.timing(), measure=Measure(every=0),
        numerics="none",
    ).summary  # fmt: skip
    steps = 8 * 30 * 24 / (summary["records"]["merged_learners"]["count"] - 24)  # the last merge
    assert steps > 60
    # The count also has the merges that were under way at the last step.
    assert estimate(asked, "decoupled_diloco").effective_steps == pytest.approx(steps, rel=0.1)
    at_a_site = estimate(asked.changed({"coordinator_host": ""}), "decoupled_diloco")
    assert at_a_site.effective_steps == pytest.approx(steps * 2 / 3, rel=0.1)
    assert at_a_site.syncer and at_a_site.syncer.rate == pytest.approx(250e6 / 8)


def test_a_syncer_with_too_few_cores_costs_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    costs = MergeCosts(encode_s=0, decode_s=10e-9, step_s=0, apply_s=0)  # 210 s for three sites
    monkeypatch.setattr("gossamer.lab.plan.question.costs_with", lambda *_: costs)
    asked = question(network="100Gbit/s", step_time="1s", inner_steps=30)
    enough, few = (estimate(asked.changed({"syncer_cores": n}), "decoupled_diloco") for n in (8, 2))
    assert enough.syncer and (enough.syncer.cores, enough.effective_steps) == (7, 30)
    assert few.effective_steps == pytest.approx(105)
    assert few.syncer and (few.syncer.lacking_cores, enough.syncer.lacking_cores) == (
        "syncer",
        None,
    )
    assert (few.loss_increase or 0) > 2 * (enough.loss_increase or math.inf)


def test_only_a_syncer_with_kernels_needs_memory_for_numba(monkeypatch: pytest.MonkeyPatch) -> None:
    def memory(codec: str) -> float:
        syncer = estimate(question(codec=codec), "decoupled_diloco").syncer
        assert syncer is not None
        return syncer.memory

    compiled, plain = memory("int8"), memory("bf16")
    monkeypatch.setattr("gossamer.lab.plan.needs.NUMBA_BYTES", 0)
    assert compiled - memory("int8") == pytest.approx(rank_costs.NUMBA_BYTES)
    assert plain == memory("bf16")


def test_checkpoints_take_two_percent_unless_an_interval_is_given() -> None:
    found, hourly = (
        estimate(question(inner_steps=10, checkpoint_every=every), "diloco")
        for every in (None, "1h")
    )
    assert found.checkpoints and hourly.checkpoints
    size = 5 * 4 * 7e9
    save_s = size / 8 / rank_costs.CHECKPOINT_COPY_BYTES_PER_S + size / 1e9
    assert save_s / (found.checkpoints.every * found.round_s) == pytest.approx(0.02, rel=0.05)
    assert found.checkpoints.disk == pytest.approx(4 * size)  # two newest, a daily, the next
    assert hourly.checkpoints.every * hourly.round_s == pytest.approx(3600, rel=0.05)


def test_a_short_run_needs_disk_for_its_first_and_last_round_and_pays_for_one_link() -> None:
    job = {"parameters": "8B", "sites": [{"gpus": "8xH100"}] * 2, "network": "10Gbit/s"}
    job |= {"tokens": "1B", "step_tokens": "1M", "step_time": "4s"}
    found = estimate(question(**job, fee=0.05), "recommended")
    assert found.checkpoints and found.syncer
    assert found.checkpoints.disk == pytest.approx(2 * 16 * 8e9, rel=1e-3)
    assert found.syncer.disk == pytest.approx((2 * (4 + 4 + 2) + 4) * 8e9, rel=1e-3)  # and its log
    assert found.site_disk.disk == pytest.approx((2 * 4 + 2 * 16 + 8 + 24) * 8e9, rel=1e-3)
    gigabytes = 2 * 1000 / found.effective_steps * 8 * 1.65 / 8  # without the last merge
    assert found.traffic_cost == pytest.approx(0.05 * gigabytes, rel=0.2)


def test_the_preset_replaces_a_recipes_outer_values_and_yields_to_written_ones() -> None:
    recipe = build_recipe({"method": {"name": "diloco", "outer_momentum": 0.5}}, base=Path())
    assert variant(recipe, "recommended").method == build_method("recommended", {})
    assert dict(variant(recipe, "recommended:outer_momentum=0.3").method)["outer_momentum"] == 0.3


@pytest.mark.parametrize(
    ("sites", "given", "is_spread", "option"),
    [
        (2, {}, False, ""),
        (4, {}, True, ""),
        (2, {"spread_syncers": True}, True, "--spread-syncers"),
        (4, {"spread_syncers": False}, False, "method.syncers=1"),
    ],
)
def test_a_plan_names_its_syncers_only_where_prepare_would_choose_others(
    sites: int, given: dict[str, bool], is_spread: bool, option: str
) -> None:
    hosts = [{"gpus": "8xH100", "host": f"gpu{index}.invalid"} for index in range(sites)]
    asked = question(sites=hosts, network="10Gbit/s", **given)
    best = best_for(["recommended"], asked)
    assert best is not None and best.syncer.is_spread == is_spread
    _, prepare, *starts = start_together(asked, best).commands
    assert [word for word in prepare.split() if "syncers" in word] == option.split()
    assert sum("--syncer-port" in line for line in starts) == (sites if is_spread else 1)
    assert "--method" not in prepare


def test_pulls_that_just_miss_the_end_of_a_step_wait_for_the_next() -> None:
    job = {"parameters": "8B", "sites": [{"gpus": "8xH100"}] * 2, "tokens": "1B"}
    job |= {"step_tokens": "1M", "step_time": "4s"}  # the model takes 3.3 steps at 1 Gbit/s
    full, free = (estimate(question(**job, network=f"{n}Gbit/s"), "recommended") for n in (1, 2))
    assert free.effective_steps == 3
    assert full.effective_steps == pytest.approx(2 * 24 / 9)  # nine of 24 fragments at once


@pytest.mark.extended
@pytest.mark.parametrize(
    ("size", "rate", "is_spread"),
    [("30M", "100Gbit/s", False), ("14B", "100Gbit/s", False), ("1B", "250Mbit/s", True)],
)
def test_the_preset_merges_as_often_as_in_a_simulation(
    size: str, rate: str, is_spread: bool
) -> None:
    sizes = {"parameters": size, "tokens": "360M", "step_tokens": "2M", "step_time": "2s"}
    asked = question(**sizes, network=rate, codec="int8", spread_syncers=is_spread)
    asked = asked.changed({"inner_steps": 30})
    settings = planned_settings(asked, "recommended") | {"codec": "none", "codec_down": "none"}
    summary = simulate(
        method=build_method("recommended", settings), task=asked.model(), workers=3, rounds=6,
        network=asked.links(), timing=asked.timing(), measure=Measure(every=0), numerics="none",
    ).summary  # fmt: skip
    steps = summary["records"]["effective_inner_steps"]["mean"]
    assert estimate(asked, "recommended").effective_steps == pytest.approx(steps, rel=0.15)
