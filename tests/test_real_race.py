"""The real race finds each system's fastest run, goes on where it stopped, and reports it truly."""

import math
import sys
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from harnesses.written_commands import ROOT

sys.path.append(str(ROOT / "benchmarks" / "real_race"))

from cpu_shares import process_kind
from race_figures import divided_step_s, own_share, times_of
from race_runs import (
    DDP,
    DISTURBED,
    GOSSAMER,
    JOBS,
    POWER_SGD,
    RESULTS,
    STEADY,
    TORCHFT,
    Result,
    Run,
    Stored,
)
from race_search import beside_one_machine, runs_of
from race_table import COLUMNS, COST_COLUMNS, cost_rows_of, finish_of, link_line, markdown, rows_of

HEAT = Run("minilm")


@pytest.fixture
def stored(tmp_path: Path) -> Stored:
    return Stored(tmp_path / "runs.jsonl")


def result_of(run: Run, needed_epochs: float, step_s: float) -> Result:
    """Return a result whose loss is 1 with the needed epochs, and 1 less with twice as many."""
    steps = 4 if run.system == DDP else 100 * run.epochs
    loss = 1 - math.log2(run.epochs / needed_epochs)
    times = {"seconds": 20 + steps * step_s, "start_s": 10, "steps": steps, "step_s": step_s}
    times["divided_step_s"] = step_s / 4
    return times | {"loss": loss, "accuracy": 0.5, "parameters": 25e6}


def make(
    stored: Stored, runs: Iterable[Run], outcome: Callable[[Run], Result], held_epochs: float = 0.7
) -> list[Run]:
    """Store the missing runs, of which one machine's take 420 s; return the other systems'."""
    made = []
    for run in runs:
        if run in stored.results:
            continue
        if run.system == "alone":
            stored.add(run, result_of(run, held_epochs if run.holds_peak else 1, step_s=4))
        else:
            stored.add(run, outcome(run))
            made.append(run)
    return made


def last_row(stored: Stored, heat: Run = HEAT) -> dict[str, str]:
    *_, row = rows_of(stored, heat)
    return dict(zip(COLUMNS, row, strict=True))


@pytest.mark.parametrize(("needed", "tried"), [(1.4, [1, 1.25, 1.5]), (0.8, [1, 0.875, 0.75])])
def test_two_whole_runs_enclose_the_target(
    stored: Stored, needed: float, tried: list[float]
) -> None:
    runs = runs_of(stored, replace(HEAT, system=GOSSAMER), [0, 1])
    made = make(stored, runs, lambda run: result_of(run, needed, step_s=1))
    enclosing = sorted(tried[-2:], reverse=True)
    assert [run.epochs for run in made] == tried + enclosing  # the second seed begins near the end
    row = last_row(stored)
    assert row["seeds"] == "2"
    assert float(row["**speed**"]) == round(
        420 / (20 + 100 * min(each for each in tried if each >= needed)), 2
    )
    assert float(row["speed, interpolated"]) == pytest.approx(420 / (20 + 100 * needed), abs=0.02)


def test_a_shorter_run_on_slower_cores_does_not_lower_the_speed() -> None:
    runs = {0.75: {"loss": 1.2, "seconds": 300}, 1: {"loss": 0.8, "seconds": 200}}
    finish = finish_of(runs, {"loss": 1, "seconds": 400})
    assert finish.interpolated == finish.speed == 2


def test_a_repeated_command_goes_on_where_it_stopped(stored: Stored, tmp_path: Path) -> None:
    run = replace(HEAT, system=GOSSAMER)
    make(stored, [HEAT, run], lambda run: result_of(run, 1.2, step_s=1))
    again = Stored(tmp_path / "runs.jsonl")
    made = make(again, runs_of(again, run, [0]), lambda run: result_of(run, 1.2, step_s=1))
    assert made == [replace(run, epochs=1.25)]


@pytest.mark.parametrize("needed", [9, math.nan])
def test_a_run_that_misses_the_target_has_no_speed(stored: Stored, needed: float) -> None:
    runs = runs_of(stored, replace(HEAT, system=TORCHFT), [0])
    made = make(stored, runs, lambda run: result_of(run, needed, step_s=3))
    assert max(run.epochs for run in made) == 1.5  # the first that is slower than one machine
    assert last_row(stored)["**speed**"].startswith("not reached")


def test_a_trial_that_diverges_is_not_the_row_of_its_rival(stored: Stored) -> None:
    runs = runs_of(stored, replace(HEAT, system=POWER_SGD), [0])
    make(stored, runs, lambda run: result_of(run, {2: math.nan, 4: 3}[run.size], step_s=4.1))
    assert last_row(stored)["settings"] == "rank 4, held peak"


def test_a_rival_whose_trials_miss_and_are_slower_than_one_machine_gets_no_more(
    stored: Stored,
) -> None:
    runs = runs_of(stored, replace(HEAT, system=POWER_SGD), [0])
    made = make(stored, runs, lambda run: result_of(run, 1.5, step_s=4.1))
    assert [(run.size, run.epochs) for run in made] == [(2, 1), (4, 1)]


@pytest.mark.parametrize("likes_held_peak", [True, False])
def test_a_rival_is_tuned_for_time_on_steady_hosts(stored: Stored, likes_held_peak: bool) -> None:
    def outcome(run: Run) -> Result:
        needed = {2: 1.7, 4: 1.2}[run.size] + 0.2 * (run.holds_peak != likes_held_peak)
        return result_of(run, needed, step_s={2: 1, 4: 1.2}[run.size])

    heat = replace(HEAT, condition=DISTURBED)
    runs = runs_of(stored, replace(heat, system=POWER_SGD), [0])
    made = make(stored, runs, outcome, held_epochs=0.7 if likes_held_peak else 1.1)
    assert [run.epochs for run in made if run.condition == DISTURBED] == [1.25, 1]
    settings = "rank 4, held peak" if likes_held_peak else "rank 4"
    assert last_row(stored, heat)["settings"] == settings


def test_a_rival_takes_more_epochs_if_they_end_sooner(stored: Stored) -> None:
    def outcome(run: Run) -> Result:
        return result_of(run, {2: 1.45, 4: 1.2}[run.size], step_s={2: 1, 4: 2}[run.size])

    make(stored, runs_of(stored, replace(HEAT, system=POWER_SGD), [0]), outcome)
    row = last_row(stored)
    assert (row["settings"], row["seconds"]) == ("rank 2, held peak", str(20 + 150))


@pytest.mark.extended
def test_power_sgd_compresses_from_its_first_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "benchmarks" / "real_race" / "program")
    import as_rival

    monkeypatch.setattr(as_rival.distributed, "new_group", Mock())
    trainer = Mock()
    settings = Mock(system=POWER_SGD, size=4)
    as_rival._Compression(trainer, settings).on_train_begin(None, None, None)
    state, _ = trainer.model_wrapped.register_comm_hook.call_args.args
    assert (state.matrix_approximation_rank, state.start_powerSGD_iter) == (4, 0)


def test_ddp_gets_the_better_schedule_of_one_machine(stored: Stored) -> None:
    for run in replace(HEAT, holds_peak=True), replace(HEAT, system=DDP, condition=DISTURBED):
        make(stored, runs_of(stored, run, [0]), lambda run: result_of(run, 99, step_s=50))
    row = last_row(stored, replace(HEAT, condition=DISTURBED))
    assert row["settings"] == "held peak"
    assert row["seconds"] == str(20 + 75 * 50 + 2 * 10)  # with two restarts
    assert [row[3] for row in rows_of(stored, HEAT)] == ["", "held peak"]


def test_one_machine_trains_what_the_jobs_lack_side_by_side(stored: Stored) -> None:
    make(stored, [Run("gpt2", holds_peak=True, epochs=0.75)], lambda run: {})
    runs = beside_one_machine(stored, Run("lora"), ["gpt2", "lora"])
    lengths = [(run.job, run.epochs) for run in runs]
    assert lengths == [("lora", 1), ("gpt2", 1), ("lora", 0.75), ("gpt2", 0.5), ("lora", 0.5)]


def test_a_link_that_does_not_fit_the_machine_is_named() -> None:
    assert link_line(HEAT, result_of(HEAT, 1, step_s=4)).endswith("takes 40 steps of a host.")
    assert link_line(HEAT, result_of(HEAT, 1, step_s=8)).endswith("as with --mbit 5.")


def test_the_start_and_the_end_are_those_of_all_hosts() -> None:
    def marks(begun_s: float, *steps_s: float) -> list[Result]:
        return [{"kind": "begun", "at_s": begun_s}, *({"kind": "step", "at_s": s} for s in steps_s)]

    restarted = marks(112, 125) + marks(126, 127)
    times = times_of([restarted, marks(110, 130)], began_s=100, ended_s=135)
    expected = {"seconds": 35, "start_s": 10, "end_s": 5, "steps": 2, "step_s": 1, "starts": [2, 1]}
    assert times == expected


def test_a_divided_step_has_one_micro_batch_and_the_optimizer() -> None:
    marks = [{"at_s": at_s, "accumulated_s": 3} for at_s in (0, 9, 13.5, 18)]
    assert divided_step_s(marks) == 1.5


@pytest.mark.parametrize("system", [GOSSAMER, DDP])
def test_a_row_shows_how_fast_the_cores_were_beside_one_machine_s(
    system: str, stored: Stored
) -> None:
    """One machine's three further micro-batches take 3 s, with 0.45 of a core."""
    probes = {"micro_batch_cpu_s": [0.5, 0.7]}
    runs = runs_of(stored, replace(HEAT, system=system), [0])
    make(stored, runs, lambda run: result_of(run, 1, step_s=1) | probes)
    assert [row[-1] for row in rows_of(stored, HEAT)] == ["", "0.75"]


def test_our_share_is_all_but_the_loop_and_the_logins() -> None:
    threads = [
        ("python train.py minilm 2 0", "main", 70),
        ("python train.py minilm 2 0", "network", 8),
        ("/env/bin/python3.14 -P -m gossamer start site.json -- python train.py", "main", 4),
        ("/env/bin/python -m gossamer syncer", "main", 8),
        ("sshd: root@notty", "main", 6),
        ("rsync --server", "main", 4),
    ]
    seconds = {(process_kind(line.split()), name): cpu_s for line, name, cpu_s in threads}
    assert ("gossamer start", "main") in seconds
    assert own_share(seconds) == 0.2


def test_the_manual_has_the_tables_of_the_stored_runs() -> None:
    stored = Stored(RESULTS)
    heats = [
        Run(name, condition=condition, mbit=job.mbit)
        for condition in (STEADY, DISTURBED)
        for name, job in JOBS.items()
        if condition in job.conditions
    ]
    speeds = markdown(COLUMNS, [row for heat in heats for row in rows_of(stored, heat)])
    costs = markdown(COST_COLUMNS, [row for heat in heats for row in cost_rows_of(stored, heat)])
    assert f"{speeds}\n\n" in (ROOT / "docs" / "performance.md").read_text()
    assert f"{costs}\n\n" in (ROOT / "benchmarks" / "README.md").read_text()
