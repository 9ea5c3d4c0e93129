"""Runs whose programs give the length, and loops that end before their run."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.outer.rule import outer_rule
from gossamer.program.loop_exit import is_left_by_break
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.line_sites import Site, assert_one_saved_model, together
from harnesses.polling import wait_until
from harnesses.tiers import scheduled

DILOCO = gm.DiLoCo(inner_steps=5)
AUTO = gm.DiLoCo(inner_steps=5, outer="auto")
SYSTEMS = [
    gm.FactoredGossip(inner_steps=5),
    gm.GASLoC(inner_steps=5),
    gm.DecoupledDiLoCo(inner_steps=5),
    gm.LocalMixVR(inner_steps=5),
]


@pytest.mark.extended
def test_a_learners_rounds_have_the_new_length_after_more_inner_steps(tmp_path):
    def train(inner_steps, steps):
        def loop(site, run):
            for _ in run.steps(steps):
                rounds.append(run.rounds_completed)
                site.step()

        rounds = []
        method = gm.DecoupledDiLoCo(inner_steps=inner_steps, fragments=2, waits=False)
        together(tmp_path, method, None, loop, workers=1)
        return rounds

    assert train(4, 40)[-1] == 9
    assert train(10, 70) == [10] * 10 + [11] * 10 + [12] * 10


def test_a_break_is_told_from_an_exception():
    seen = []

    def steps():
        try:
            yield
        finally:
            seen.append(is_left_by_break())

    for _ in enumerate(step for step in steps()):
        break
    with suppress(ZeroDivisionError):
        for _ in steps():
            _ = 1 / 0
    assert seen == [True, False]


def test_a_program_without_a_length_is_told_so_and_may_name_it_inside_with(tmp_path):
    def loop(site, run):
        with pytest.raises(gm.ConfigError, match="no --rounds"):
            _ = run.num_steps
        with pytest.raises(gm.ConfigError, match="names no length"), run:
            run.step(0.0)
        with run:
            for _ in run.steps(7):
                site.step()

    (site,) = together(tmp_path, DILOCO, None, loop, workers=1)
    assert (site.num_steps, site.run.num_steps, site.run.num_rounds) == (7, 7, 2)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "rounds", "steps"), [(DILOCO, 3, 13), (DILOCO, 2, 10), (SYSTEMS[3], None, 13)]
)
def test_given_rounds_decide_with_a_warning_if_they_differ(
    tmp_path, notices, method, rounds, steps
):
    def loop(site, run):
        for _ in run.steps(13):
            assert ("length_overruled" in notices.codes) == (steps != 13)
            site.step()

    assert together(tmp_path, method, rounds, loop, workers=1)[0].num_steps == steps


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "loses_store"),
    [
        (AUTO, True),
        (gm.DecoupledDiLoCo(inner_steps=5, outer="auto"), False),
        *scheduled((AUTO, False)),
    ],
)
def test_a_finished_run_continues_with_more_epochs_and_its_outer_values(
    tmp_path, method, loses_store
):
    def train(epochs, batch_size):
        def loop(site, run):
            loader = run.prepare(DataLoader(range(108), batch_size))
            for _ in run.epochs(epochs):
                for batch in loader:
                    seen.extend(batch.tolist())
                    site.step()

        seen = []
        return together(tmp_path, method, None, loop), sorted(seen)

    (first, _), _ = train(1, 2)
    assert first.run.num_rounds == 6
    if loses_store:
        (tmp_path / "run.sqlite").unlink()
    sites, seen = train(2, 6)
    assert seen == list(range(108)) and sites[0].run.method == first.run.method
    assert_one_saved_model(tmp_path, sites)
    if method is AUTO:
        assert first.run.method.outer_momentum == outer_rule(2, 6, 5).outer_momentum
        assert sites[0].run.num_rounds == 6 + 2
        assert train(2, 6)[1] == []


@pytest.mark.extended
@pytest.mark.parametrize("loses_store", [False, True])
def test_a_new_coordinator_keeps_the_length_of_a_running_run(tmp_path, loses_store):
    is_halfway, goes_on = threading.Event(), threading.Event()

    def work():
        site = Site(address, 0)
        for step in site.run.steps(18):
            if step == 7:
                is_halfway.set()
                goes_on.wait(PATIENCE_S)
            site.step()
        return site

    size = {"workers": 2, "rounds": None, "min_workers": 1, "deadline_s": 60.0, "linger_s": 0.1}
    with ThreadPoolExecutor(1) as thread:
        with coordinator(tmp_path, AUTO, **size, start_timeout=0) as address:
            working = thread.submit(work)
            wait_until(is_halfway.is_set)
        if loses_store:
            (tmp_path / "run.sqlite").unlink()
        with coordinator(tmp_path, AUTO, **size, listen=address):
            try:
                with pytest.raises(gm.ConfigError, match="19 steps, and worker 0 for 18"):
                    next(iter(Site(address, 1).run.steps(19)))
            finally:
                goes_on.set()
            assert working.result(PATIENCE_S).run.summary["rounds_completed"] == 4


@pytest.mark.extended
@pytest.mark.parametrize(
    "method", [*SYSTEMS[::2], *scheduled(*SYSTEMS[1::2])], ids=lambda method: method.name
)
def test_loops_that_end_in_the_last_round_hold_one_saved_model(tmp_path, method):
    def loop(site, run):
        with run:
            for _ in range(11):
                site.step()

    assert_one_saved_model(tmp_path, together(tmp_path, method, 3, loop))


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("last", [7, 10])
@pytest.mark.parametrize("method", SYSTEMS, ids=lambda method: method.name)
def test_a_break_on_all_sites_ends_the_run_with_one_saved_model(tmp_path, method, last):
    def loop(site, run):
        for _ in run.steps(100):
            site.step()
            if site.num_steps == last:
                both.wait(PATIENCE_S)
                break
        assert run.summary["rounds_completed"] < 10

    both = threading.Barrier(2)
    assert_one_saved_model(tmp_path, together(tmp_path, method, None, loop))


@pytest.mark.extended
def test_the_others_train_on_after_one_sites_break(tmp_path):
    def loop(site, run):
        for step in run.steps(23):
            site.step()
            if (run.worker, step) == (1, 6):
                break

    with pytest.warns(UserWarning, match="has left the run after 7 of 23 steps"):
        stays, _ = together(tmp_path, DILOCO, None, loop)
    assert stays.num_steps == 23
    assert_one_saved_model(tmp_path, [stays])
