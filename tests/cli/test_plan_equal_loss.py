"""`gossamer plan` compares at equal loss; the expected figures are worked out here."""

import math
from typing import Any

import pytest

from gossamer.lab.plan.evidence import nearest_published, token_factors
from gossamer.lab.plan.rank_costs import (
    CHECKPOINT_COPY_BYTES_PER_S,
    METHOD_PAUSE_FACTORS,
    exchange_s,
)
from gossamer.methods import PRESETS

ASKED = ("plan", "--parameters", "8B", "--tokens", "200B", "--link", "1Gbit/s", "--price", "2.5")
UNEQUAL = (*ASKED, "--site", "32xH100", "--site", "16xA100")
AS_PUBLISHED = ("--inner-steps=100", "--set=codec=bf16", "--set=checkpoint_every=1")
FITS = ((1.69, 406.4, 0.34, 410.7, 0.28), (1.8172, 482.01, 0.3478, 2085.43, 0.3658))


@pytest.fixture(autouse=True)
def _one_process(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("command", "network"):
        monkeypatch.setattr(f"gossamer.cli.plan.{module}.cores_to_fork_on", lambda: 1)


def by_bisection(ratio: float, size: float, tokens: float) -> list[float]:
    """Return for each fit the factor on the tokens at which `ratio` times the loss is as before."""
    factors = []
    for e, a, alpha, b, beta in FITS:
        low, high = 1.0, 100.0
        for _ in range(50):
            middle = (low + high) / 2
            before, after = (e + a / size**alpha + b / (f * tokens) ** beta for f in (1, middle))
            low, high = (middle, high) if ratio * after > before else (low, middle)
        factors.append(low)
    return sorted(factors)


@pytest.mark.extended
def test_eight_sites_have_the_published_extra_tokens(gossamer: Any) -> None:
    plan = gossamer(
        *UNEQUAL,
        *["--site=16xA100"] * 6,
        *AS_PUBLISHED,
        "--method",
        "GlobalM1",
        "--method",
        "diloco",
        "--json",
    ).json
    work, h100, a100 = 6 * 8e9 * 200e9, 32 * 0.4 * 989e12, 16 * 0.4 * 312e12
    assert plan["alone"][0]["site"] == "32xH100"
    assert plan["alone"][0]["time_s"] == pytest.approx(work / h100)
    assert plan["alone"][0]["cost"] == pytest.approx(32 * 2.5 * work / h100 / 3600)
    train_s = work / (h100 + 7 * a100) / 1000  # a round has 100 steps of 2M tokens
    send_s = 2 * 7 / 8 * 8e9 * 16 / 1e9  # an all-reduce
    rows = {row["method"]: row for row in plan["rows"]}
    for name, waits_s, perplexity in (("GlobalM1", 0, 19.42), ("diloco", send_s, 18.65)):
        vectors = 6 if name == "GlobalM1" else 5  # with a codec, Mix1 keeps its last mean
        checkpoint_s = vectors * 4 * 8e9 / CHECKPOINT_COPY_BYTES_PER_S / 16
        pause_s = (
            METHOD_PAUSE_FACTORS.get(name, 1) * exchange_s(8e9, 16, has_codec=True) + checkpoint_s
        )
        factors = by_bisection(math.log(perplexity) / math.log(17.53), 1.5e9, 10e9)
        times = [1000 * (train_s + waits_s + pause_s) * factor for factor in factors]
        assert rows[name]["token_factors"] == pytest.approx(factors)
        assert rows[name]["equal_loss_times_s"] == pytest.approx(times, rel=2e-3)
        costs = [144 * 2.5 * time_s / 3600 for time_s in times]
        assert rows[name]["equal_loss_costs"] == pytest.approx(costs, rel=2e-3)


def test_a_few_slow_gpus_do_not_pay_for_the_loss(gossamer: Any) -> None:
    plan = gossamer(*UNEQUAL, "--inner-steps=500", "--method=GlobalM1", "--json").json
    (row,) = plan["rows"]
    assert plan["stays_alone"]
    assert row["time_s"] < plan["alone"][0]["time_s"] < row["equal_loss_times_s"][0]


@pytest.mark.extended
def test_equal_sites_pay_and_are_started_with_the_extra_tokens(gossamer: Any) -> None:
    out = gossamer(*ASKED, *["--site", "8xH100"] * 8, *AS_PUBLISHED, "--method", "diloco").out
    ratio = math.log(18.65) / math.log(17.53)
    low, high = by_bisection(ratio, 1.5e9, 10e9)
    assert out.startswith("Recommended: diloco") and f"{low:.2f} to {high:.2f} times the" in out
    assert f"run.steps({math.ceil(100_000 * high):_})" in out
    assert "At worst, if the loss is still 2.2% higher" in out


def test_the_factors_of_10b_tokens_hold_for_the_runs_of_30b() -> None:
    later = {"diloco": 15.52, "GlobalM1LocalM2": 15.60, "LocalM1M2": 15.83, "GlobalM1": 15.91}
    for name, perplexity in later.items():
        found = nearest_published(name, 1.5e9, 8, 100)
        assert found is not None
        factors = by_bisection(math.log(perplexity) / math.log(14.85), 1.5e9, 30e9)
        assert list(found.token_factors) == pytest.approx(factors, rel=0.1)


def test_the_published_losses_are_in_the_order_of_their_paper() -> None:
    names = ("diloco", "GlobalM1LocalM2", "GlobalM1LocalM2-subset", "LocalM1M2", "GlobalM1")
    found = [nearest_published(name, 1.5e9, 8, 100) for name in names]
    losses = [run.increase for run in found if run is not None]
    assert len(losses) == 5 and losses == sorted(losses)


@pytest.mark.extended
def test_a_loss_may_be_out_of_reach(gossamer: Any) -> None:
    """Endless tokens take 13 % off the loss of 8B after 200B by one fit, and 7 % by the other."""
    low, high = token_factors(0.1, 8e9, 200e9)
    assert 1 < low < high == math.inf == token_factors(0.2, 8e9, 200e9).low
    assert token_factors(-0.01, 8e9, 200e9) == (1, 1)
    out = gossamer(
        *ASKED, *["--site", "8xH100"] * 8, "--method", "diloco", "--tokens", "200T", *AS_PUBLISHED
    ).out
    assert "more tokens may never make up for it" in out and "then one site alone" in out


@pytest.mark.extended
def test_the_gossip_presets_are_named(gossamer: Any) -> None:
    asked = ("plan", "--parameters=150M", "--tokens=10B", "--link=100Gbit/s")
    asked += ("--site=8xH100", "--site=8xH100")
    out = gossamer(*asked, "--method=factored_gossip-auto").out
    assert out.startswith("Recommended: the preset `factored_gossip-auto` (factored_gossip with H")
    assert "prepare --method factored_gossip-auto --workers 2" in out


@pytest.mark.extended
def test_five_rows_and_the_preset_come_first_and_unknown_losses_last(gossamer: Any) -> None:
    names = ("local_sgd", "slowmo", "diloco", "GlobalM1", "GlobalM1LocalM2-subset")
    asked = (*UNEQUAL, *AS_PUBLISHED, "--parameters=150M", *(f"--method={name}" for name in names))
    few = gossamer(*asked, "--set=network.bandwidth=10Mbit/s").out.split("\n\n")[1]
    assert "more with --all." in few and few.splitlines()[3].startswith("32xH100 alone")
    (preset,) = (line.split() for line in few.splitlines() if line.startswith("recommended"))
    round_steps = PRESETS["recommended"][1]["inner_steps"] * UNEQUAL.count("--site")
    assert preset[2] == str(round_steps)
    _, every, traffic, *_ = gossamer(*asked, "--all").out.split("\n\n")
    unknown = [line.split()[0] for line in every.splitlines()[8:10] if line.count("?") == 3]
    assert sorted(unknown) == ["local_sgd", "slowmo"]
    assert all(name in traffic for name in names)
    assert max(map(len, f"{every}\n{traffic}".splitlines())) <= 80


@pytest.mark.extended
@pytest.mark.parametrize(
    "given",
    [
        ("--method", "diloco", "--set", "payload_dtype=int4"),
        ("--method", "diloco", "--set", "codec=int4"),
        ("--method", "diloco:codec=int4"),
    ],
)
def test_int4_is_planned_and_started(gossamer: Any, given: tuple[str, ...]) -> None:
    plan = gossamer(*ASKED, *["--site", "8xH100"] * 2, *given, "--inner-steps=100", "--json").json
    assert plan["rows"][0]["num_bytes"] == pytest.approx(1000 * 8e9 / 2, rel=1e-3)
    assert any("prepare" in line and "codec=int4" in line for line in plan["start"]["commands"])


def test_sparse_messages_are_planned_with_their_own_size(gossamer: Any) -> None:
    names = ("sparseloco", "sparseloco-overlapped")
    asked = (*ASKED, *["--site", "8xH100"] * 2, "--parameters", "150M", "--tokens", "3B")
    plan = gossamer(*asked, "--inner-steps", "15", *(f"--method={n}" for n in names), "--json").json
    rows = {row["method"]: row for row in plan["rows"]}
    for name in names:  # 100 rounds, and 14 bits for one value of 32
        assert rows[name]["num_bytes"] == pytest.approx(100 * 150e6 * 14 / 32 / 8, rel=0.05)
    assert rows["sparseloco"]["published"]["loss_increase"] == pytest.approx(2.70 / 2.69 - 1)
    assert plan["recommended"] == "sparseloco" and "codec" not in plan["start"]["call"]


@pytest.mark.extended
def test_the_time_with_a_site_that_is_left_out_is_that_of_a_run_with_it(gossamer: Any) -> None:
    links = [f"--link={rate}" for rate in ("1Gbit/s", "1Gbit/s", "1Gbit/s", "1Mbit/s")]
    asked = (*ASKED[:5], *["--site", "8xH100"] * 4, *links, "--method", "diloco", *AS_PUBLISHED)
    (left,) = gossamer(*asked, "--json").json["sites_left_out"]
    (row,) = gossamer(*asked, "--set", "all_sites=true", "--json").json["rows"]
    assert left["time_s"] == row["time_s"]
    assert left["equal_loss_time_s"] == row["equal_loss_times_s"][1]
