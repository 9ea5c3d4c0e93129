"""Whole runs in the simulated world: cost, consensus, determinism."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from gossamer.comm.mixing.matchings import random_matching
from gossamer.lab.reproduce.factored_gossip import PAPER, utilisation
from gossamer.methods import DataParallel, DiLoCo, FactoredGossip, LocalSGD
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.tasks.text import TextTask
from gossamer.tasks.toy import PureNoise
from gossamer.training.settings import Training
from harnesses.closed_forms import matching_matrix
from harnesses.tiers import scheduled
from harnesses.toy_tasks import TinyMLP

pytestmark = pytest.mark.extended

PUBLISHED = {  # percent at 100 and 200 Mbit/s; algorithms: T / (max(T, mix1) + mix2)
    "diloco": (35.9, 52.9),
    "GlobalM1": (56.1, 100.0),
    "GlobalM1LocalM2": (35.7, 66.3),
    "GlobalM1LocalM2-subset": (45.0, 82.0),
    "LocalM1M2": (49.1, 66.3),
}


@pytest.mark.matrix
@pytest.mark.parametrize(("latency", "tolerance"), [("0ms", 0.5), ("30ms", 1.0)])
@pytest.mark.parametrize("name", PUBLISHED)
@pytest.mark.parametrize("column", [0, 1])
def test_published_utilisation_comes_out_of_the_real_methods(name, column, latency, tolerance):
    measured = utilisation(name, ("100Mbit/s", "200Mbit/s")[column], latency=latency)
    assert measured == pytest.approx(PUBLISHED[name][column], abs=tolerance)


def test_published_utilisation_of_data_parallel():
    assert utilisation("data_parallel", "100Mbit/s", rounds=1, inner_steps=2) == pytest.approx(
        0.56, abs=0.05
    )
    assert utilisation("data_parallel", "200Mbit/s", rounds=1, inner_steps=2) == pytest.approx(
        1.11, abs=0.05
    )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "workers", "inner_steps", "percent"),
    [
        ("diloco", 8, 500, 74), ("GlobalM1LocalM2", 8, 500, 83),
        ("GlobalM1LocalM2-subset", 8, 500, 92), ("diloco", 16, 100, 34),
        ("GlobalM1", 16, 100, 52), ("GlobalM1LocalM2-subset", 16, 100, 43),
    ],
)  # fmt: skip
def test_predicted_utilisation_of_other_settings(name, workers, inner_steps, percent):
    measured = utilisation(name, "100Mbit/s", workers=workers, inner_steps=inner_steps)
    assert measured == pytest.approx(percent, abs=0.75)


@pytest.mark.parametrize("name", ["LocalM1M2", "GlobalM1LocalM2-subset", *scheduled("GlobalM1")])
def test_failures_cost_gossip_next_to_nothing(name):
    measured = utilisation(name, "100Mbit/s", failure_probability=0.05, rounds=8)
    assert measured == pytest.approx(PUBLISHED[name][0], abs=1.0)


@pytest.mark.parametrize("workers", [3, *scheduled(8)])
def test_failures_cost_diloco_its_repeats(workers):
    result = simulate(
        method=DiLoCo(inner_steps=100),
        task=TextTask(model="llama-1.5b"),
        timing=PAPER,
        network=Network(bandwidth="100Mbit/s", failure_probability=1 - 0.95 ** (8 / workers)),
        numerics="none",
        workers=workers,
        rounds=60,
    )
    attempts = 1 + result.summary["retries"] / 60
    # Attempts are geometric with success 0.95^8: mean 1.507, standard error 0.11 over 60 rounds.
    assert attempts == pytest.approx(0.95**-8, abs=0.35)
    t, c = 471, 2 * (workers - 1) / workers * 1_498_482_688 * 32 / 100e6
    assert result.summary["utilization"] == pytest.approx(t / (t + attempts * c), abs=0.005)


@pytest.mark.parametrize(
    ("method", "copies"),
    [
        (DataParallel(inner_steps=3), 3 * 2 * 4 / 5),
        (LocalSGD(inner_steps=3), 2 * 4 / 5),
        (DiLoCo(inner_steps=3), 2 * 4 / 5),
        (FactoredGossip(inner_steps=3, mix1="global", mix2="none"), 2 * 4 / 5),
        (FactoredGossip(inner_steps=3, mix1="global", mix2="global"), 4 * 4 / 5),
        (FactoredGossip(inner_steps=3, mix1="global", mix2="none", mix_momentum=True), 4 * 4 / 5),
        # Of five workers four are paired: the average worker sends 4/5 of a pair's payload.
        (FactoredGossip(inner_steps=3, mix1="pair", mix2="pair"), 2 * 4 / 5),
        (FactoredGossip(inner_steps=3, mix1="none", mix2="pair"), 4 / 5),
        (FactoredGossip(inner_steps=3, mix1="none", mix2="pair", mix2_subset=("0",)),
         4 / 5 * (6 * 16 + 16) / 180),
    ],
)  # fmt: skip
def test_the_ledger_agrees_with_the_stated_cost(method, copies):
    rounds, workers = 2, 5
    result = simulate(
        method=method, task=TinyMLP(), workers=workers, rounds=rounds, measure=Measure(every=0)
    )
    payload = copies * result.summary["parameters"] * 4 * rounds * workers
    total = result.summary["bytes_sent_total"]
    # Control messages: votes and reports of a byte (per member) to each peer, per collective.
    control = sum(
        workers * (workers - 1) * rounds * workers * 3 * 2 for _ in range(method.inner_steps)
    )
    assert payload - 1 <= total <= payload + control
    by_sender = [result.ledger.total(sender=w) for w in range(workers)]
    by_receiver = [result.ledger.total(receiver=w) for w in range(workers)]
    assert sum(by_sender) == sum(by_receiver) == sum(result.ledger.by_kind().values()) == total


def expected_consensus(mix1: str, mix2: str, shared: bool, rounds: int, workers: int = 8) -> float:
    """E ||y_i - y_j||^2 over rounds in units of 2 eta^2 sigma^2 H P, given the actual matchings.

    With pure noise, unit outer steps and no momentum: z <- W1 z + W2 (y - z), and y - z has unit
    covariance. The workers' covariance C follows C <- W1 C W1' + W2 W2'; at the end of the inner
    phase it is C + I. Half the mean squared difference of two workers is tr(C)/M less the mean
    off-diagonal.
    """
    eye = np.eye(workers)
    total, covariance = 0.0, np.zeros_like(eye)
    for r in range(rounds):
        end = covariance + eye
        off = (end.sum() - end.trace()) / (workers * (workers - 1))
        total += float(end.trace() / workers - off)

        def matrix(mix: str, stream: str, r: int = r) -> np.ndarray:
            if mix == "none":
                return eye
            if mix == "global":
                return np.full_like(eye, 1 / workers)
            members = range(workers)
            pairs = random_matching(0, r, members, stream)
            return matching_matrix(pairs, members)

        w1, w2 = matrix(mix1, "mix1"), matrix(mix2, "mix1" if shared else "mix2")
        covariance = w1 @ covariance @ w1.T + w2 @ w2.T
    return total / rounds


# The published bound, or the value measured for it where the bound does not hold.
CONSENSUS = [
    ("none", "global", False, 0.997),
    ("pair", "global", False, 1.000),
    ("global", "pair", False, 1.424),
    ("pair", "pair", False, 1.753),
    ("pair", "pair", True, 1.773),
    ("global", "none", False, 1.987),
    ("pair", "none", False, 2.752),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("mix1", "mix2", "shared", "published"), CONSENSUS)
def test_consensus_of_pure_noise_is_the_papers_table(mix1, mix2, shared, published):
    rounds, parameters, eta, steps = 12, 4200, 0.1, 2
    method = FactoredGossip(
        inner_steps=steps, mix1=mix1, mix2=mix2, matchings="shared" if shared else "independent",
        outer_learning_rate=1.0, outer_momentum=0.0,
    )  # fmt: skip
    result = simulate(
        method=method,
        task=PureNoise(parameters),
        workers=8,
        rounds=rounds,
        cuts_averages=False,
        measure=Measure(every=1, inner_consensus=True),
        training=Training(optimizer="sgd", learning_rate=eta, schedule="constant", clip_norm=0,
                          weight_decay=0),
    )  # fmt: skip
    measured = [e["consensus_l2_inner"] for e in result.history if e["kind"] == "measure"]
    unit = 2 * eta**2 * steps * parameters
    average = sum(measured) / len(measured) / unit
    assert average == pytest.approx(expected_consensus(mix1, mix2, shared, rounds), rel=0.01)
    # In the long run the expectation, over these very matchings, is the published number.
    assert expected_consensus(mix1, mix2, shared, 2000) == pytest.approx(published, rel=0.03)


def test_without_mix1_and_without_a_global_mix2_disagreement_grows_without_bound():
    assert expected_consensus("none", "pair", False, 400) > 20
    method = FactoredGossip(
        inner_steps=1, mix1="none", mix2="pair", outer_learning_rate=1.0, outer_momentum=0.0
    )
    result = simulate(
        method=method, task=PureNoise(999), workers=4, rounds=45, measure=Measure(every=15),
        training=Training(optimizer="sgd", learning_rate=0.1, schedule="constant", clip_norm=0,
                          weight_decay=0),
    )  # fmt: skip
    at = [e["consensus_l2"] for e in result.history if e["kind"] == "measure"]
    assert at[1] / at[0] == pytest.approx(2, rel=0.2)
    assert at[2] / at[0] == pytest.approx(3, rel=0.2)


SCRIPT = """
import torch; torch.set_num_threads(1)
from gossamer.methods import FactoredGossip
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from harnesses.toy_tasks import TinyMLP
s = simulate(method=FactoredGossip(inner_steps=3, mix1="pair"), task=TinyMLP(), workers=5, rounds=4,
             seed={seed}, network=Network(latency="20ms", failure_probability=0.1)).summary
print(s["trace_hash"], s["parameters_sha256"])
"""


@pytest.mark.processes
def test_same_seed_same_bits_in_another_process_and_under_another_hash_seed(capsys):
    other = "1" if os.environ.get("PYTHONHASHSEED") == "77" else "77"
    there = subprocess.run(
        [sys.executable, "-c", SCRIPT.format(seed=3)], cwd=Path(__file__).parents[1],
        env={**os.environ, "PYTHONHASHSEED": other}, capture_output=True, text=True, check=True,
    ).stdout.split()  # fmt: skip

    def here(seed: int) -> list[str]:
        exec(SCRIPT.format(seed=seed), {})
        return capsys.readouterr().out.split()

    assert there == here(3)
    assert all(a != b for a, b in zip(there, here(4), strict=True))


def test_looking_never_changes_a_run():
    def run(measure: Measure) -> tuple[str, str]:
        s = simulate(
            method=FactoredGossip(inner_steps=3, mix1="global", mix2="pair"),
            task=TinyMLP(),
            workers=4,
            rounds=5,
            measure=measure,
            timing=Timing(jitter=0.3, parameters=1e7),
        ).summary
        return s["trace_hash"], s["parameters_sha256"]

    assert run(Measure(every=0)) == run(Measure(every=1, workers=True, inner_consensus=True))


def test_the_js_trigger_mixes_only_above_the_threshold_and_is_charged():
    def run(threshold: float | None):
        return simulate(
            method=FactoredGossip(inner_steps=5, mix1="pair", js_threshold=threshold),
            task=TinyMLP(), workers=4, rounds=6, training=Training(learning_rate=0.05),
            measure=Measure(every=0),
        )  # fmt: skip

    always, never, plain = run(0.0), run(1.0), run(None)
    assert never.ledger.total(kind="mix2") == 0
    assert always.ledger.total(kind="mix2") == plain.ledger.total(kind="mix2") > 0
    assert torch.equal(always.parameters, plain.parameters)
    # A probe of 64 positions and 4 classes in fp32, to one peer, from each worker in each round.
    assert always.ledger.total(kind="predictions") == 64 * 4 * 4 * 4 * 6
    assert always.summary["time_s"] > plain.summary["time_s"]
    distance = always.summary["records"]["trigger_js_distance"]["mean"]
    some = run(distance)
    runs = some.summary["records"]["mix2_runs"]["mean"]
    assert 0 < runs < 1
