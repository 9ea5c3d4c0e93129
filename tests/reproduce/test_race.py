"""Races at equal time, and the tables that are read from the same runs."""

import math
from collections import Counter
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossamer.lab.reproduce.catalogue import TABLES
from gossamer.lab.reproduce.factored_gossip import blocks_table, spikes, spikes_table
from gossamer.lab.reproduce.findings import ALONE, Order, Races, byte_pair_loss, findings_of_race
from gossamer.lab.reproduce.race import Entrant, Race
from gossamer.lab.reproduce.results import Results, run_comparison
from gossamer.lab.reproduce.tuned import Contender, TunedComparison
from gossamer.recipe.loading import build_recipe, load_recipe, with_changes, with_one_worker
from gossamer.recipe.validation import prepare
from gossamer.sim.listener import StopFlag

# Two workers exchange 250M values in fp32 in 8 s, which is as long as their two steps.
SLOW = (
    "timing.parameters=250000000",
    "timing.payload_dtype=fp32",
    "timing.step_time=4s",
    "network.bandwidth=1Gbit/s",
)


@pytest.mark.extended
def test_each_entrant_gets_the_rounds_that_fit_into_the_first_ones_time(tmp_path: Path) -> None:
    plain = {"optimizer": "sgd", "weight_decay": 0, "clip_norm": 0, "learning_rate": 0.002}
    tables = {
        "task": {"name": "least_squares", "dimension": 4, "samples": 64},
        "train": {"workers": 2, "rounds": 3, **plain},
        "method": {"name": "diloco", "inner_steps": 2},
        "measure": {"every": 1},
    }
    contenders = Contender("waits", "diloco"), Contender("overlaps", "GlobalM1"), ALONE
    results = Results(tmp_path / "results.jsonl")
    recipe = build_recipe(tables, base=Path())
    tuned = TunedComparison(recipe, contenders, results, num_tries=4, tuning_seeds=1, seeds=2)
    entrants = [Entrant("overlaps"), Entrant("again", "waits"), Entrant(ALONE.label)]
    assert "24 runs are missing" in findings_of_race(Race(tuned, SLOW, entrants), "").remarks[-1]
    run_comparison(tuned, 1, StopFlag())
    race = Race(tuned, SLOW, entrants)
    run_comparison(race, 1, StopFlag())

    first, overlaps, again, alone = race.placings()
    assert [one.rounds for one in (first, overlaps, again, alone)] == [3, 6, 3, 6]
    assert [one.time for one in (overlaps, again, alone)] == pytest.approx([1, 1, 1], abs=0.01)
    assert again.loss == first.loss  # so the first method need not be trained again
    assert overlaps.difference is not None and overlaps.difference.mean < 0
    assert overlaps.reached is not None and 0.2 < overlaps.reached.mean < 0.9

    variant = Entrant("overlaps", changes=SLOW)  # slower than the first, by its own settings
    at_equal_tokens = Race(tuned, (), [variant])
    run_comparison(at_equal_tokens, 1, StopFlag())
    _, slower = at_equal_tokens.placings()
    assert slower.rounds == 3 and slower.time > 2


@pytest.mark.extended
@pytest.mark.parametrize(
    "name", [n for n, table in TABLES.items() if isinstance(table.make, Races)]
)
def test_all_entrants_of_a_published_race_can_begin(name: str, tmp_path: Path) -> None:
    races = TABLES[name].make
    assert isinstance(races, Races)
    (tuned,) = races.contest.comparisons(Order(Results(tmp_path / "none")))
    tries = {run.label: run.recipe for run in tuned.ready()}
    for conditions in races.conditions.values():
        for entrant in races.entrants:
            changes = ["train.workers=8", *conditions, *entrant.changes]
            prepare(with_changes(tries[entrant.tuned or entrant.label], changes))


def test_one_worker_alone_is_the_fastest_one_without_links_or_faults() -> None:
    changes = (
        "train.workers=2",
        "timing.step_time=3s",
        "timing.speeds=[1,2]",
        'network.workers=[{worker=1,bandwidth="1Mbit/s"}]',
        "network.failure_probability=0.5",
    )
    alone = prepare(with_one_worker(load_recipe(Path("paper-text"), changes))).recipe
    assert (alone.train.workers, alone.timing.step_time) == (1, 1.5)
    assert (alone.method.name, alone.method.inner_steps) == ("local_sgd", 30)
    assert alone.network.failure_probability == 0


def test_the_table_of_byte_pairs_scores_what_counting_gives(tmp_path: Path) -> None:
    text = bytes(np.random.default_rng(0).choice(list(b"aab"), 20_000).tolist())
    (tmp_path / "text.txt").write_bytes(text)
    changes = [f"task.data={tmp_path / 'text.txt'}", "task.eval_sequences=64"]
    pairs, firsts = Counter(pairwise(text)), Counter(text[:-1])
    entropy = -sum(n * math.log(n / firsts[a]) for (a, _), n in pairs.items()) / (len(text) - 1)
    assert byte_pair_loss(load_recipe(Path("paper-text"), changes)) == pytest.approx(entropy, 0.05)


def test_a_spike_is_the_excess_over_the_trend() -> None:
    curve = [math.exp(-0.1 * index) for index in range(40)]
    assert np.abs(spikes(curve)).max() < 1e-12
    curve[30] *= 1.5
    found = spikes(curve)
    assert (found.argmax(), found.max()) == (6, pytest.approx(math.log(1.5)))


def test_the_distance_that_jumps_with_the_loss_is_called_better() -> None:
    def run(seed: int) -> dict[str, Any]:
        shared, other = np.exp(0.01 * np.random.default_rng(seed).normal(size=(2, 100)))
        return {
            "curves": {"eval_loss": 2 * shared, "js_distance": shared**3, "consensus_l2": other}
        }

    (row,) = spikes_table({"gossip": [run(0), run(1), run(2)]}).as_json()["rows"]
    assert (row["r of JS"], row["JS is"]) == (1, "better") and abs(row["r of L2"]) < 0.3


def test_blocks_are_ranked_by_their_fall_for_each_parameter() -> None:
    blocks = [
        {"name": "large", "share": 0.9, "drop": 0.1},
        {"name": "small", "share": 0.1, "drop": 0.02},
    ]
    runs = [{"sensitivity": {"baseline_js": js, "blocks": blocks}} for js in (0.2, 0.4)]
    found = blocks_table("gossip", runs).rows
    assert [row[:3] for row in found] == [("small", 10, 7.5), ("large", 90, 37.5)]
