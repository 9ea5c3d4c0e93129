"""Programs that leave their loop early: a clean end saves one model, and a failure saves none."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice

import pytest
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader
from tqdm import tqdm

import gossamer as gm
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.line_sites import assert_one_saved_model, together
from harnesses.tiers import scheduled

DILOCO, DECOUPLED = gm.DiLoCo(inner_steps=5), gm.DecoupledDiLoCo(inner_steps=5)
PROGRAM = """
import signal, sys, torch, gossamer as gm
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = gm.join(sys.argv[1] or None, model=model, optimizer=optimizer, folder=".")
steps = run.steps(100)
def main():
    for count, _ in enumerate(steps):
        model(torch.rand(1)).backward()
        optimizer.step()
        run.step()
        if count == 2:
            ENDING
sys.exit(main())
"""


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(
    ("method", "ending", "code", "saved"),
    [
        (DILOCO, "sys.exit(0)", 0, 2),
        (None, "break", 0, 1),
        (None, "raise SystemExit(1)", 1, 0),
        *scheduled(
            (DECOUPLED, "return", 0, 2),
            (DILOCO, "sys.exit(1)", 1, 0),
            (DILOCO, "signal.raise_signal(signal.SIGTERM)", 0, 0),
        ),
    ],
)
def test_only_a_clean_exit_saves_a_model(tmp_path, method, ending, code, saved):
    def run(address):
        command = [sys.executable, "-c", PROGRAM.replace("ENDING", ending), address]
        return subprocess.run(command, cwd=tmp_path, timeout=PATIENCE_S, check=False).returncode

    if method is None:
        assert run("") == code
    else:
        with (
            coordinator_and_syncers(tmp_path, method, workers=2, rounds=None) as address,
            ThreadPoolExecutor() as threads,
        ):
            assert list(threads.map(run, [address] * 2)) == [code] * 2
    weights = [
        float(load_file(path)["weight"]) for path in tmp_path.glob("worker-*/model/*.safetensors")
    ]
    assert len(weights) == saved and len(set(weights)) <= 1


@pytest.mark.extended
def test_a_break_under_a_named_bar_gives_the_runs_model_at_once(tmp_path, notices):
    def loop(site, run):
        bar = tqdm(run.steps(100))
        for step in bar:
            site.step()
            if step == 6 + run.worker:
                break
        with pytest.raises(gm.ConfigError, match="has ended this run"):
            list(bar)

    assert_one_saved_model(tmp_path, together(tmp_path, DILOCO, None, loop))
    assert "asked" not in notices.texts("ends_early")[0]
    assert " of 100 steps" in notices.texts("loops_ended_early")[0]


def test_a_named_loop_can_be_continued_after_a_break():
    run = gm.join(model=nn.Linear(1, 1))
    steps = run.steps(5)
    for _ in range(3):
        for _ in tqdm(steps):
            run.step()
            break
    assert run.steps_completed == 3 and not run.over


@pytest.mark.extended
@pytest.mark.parametrize("rounds", [None, 20])
@pytest.mark.parametrize("method", [DILOCO, *scheduled(DECOUPLED)], ids=lambda each: each.name)
@pytest.mark.parametrize("has_loader", [False, True])
def test_with_ends_any_loop(tmp_path, method, rounds, has_loader):
    def loop(site, run):
        loader = run.prepare(DataLoader(range(100))) if has_loader else None
        with suppress(SystemExit), run:
            passes = (b for _ in run.epochs(2) for b in loader) if has_loader else run.steps(100)
            for _ in islice(passes, 2 + 50 * run.worker):
                site.step()
            if run.worker:
                sys.exit(0)
            run.end_early()

    assert_one_saved_model(tmp_path, together(tmp_path, method, rounds, loop))


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:this worker has left")
def test_the_others_train_on_when_one_site_leaves_its_block(tmp_path):
    def loop(site, run):
        with run:
            for _ in islice(run.steps(20), None if run.worker else 2):
                site.step()
        steps[run.worker] = run.steps_completed

    steps = {}
    together(tmp_path, DILOCO, None, loop)
    assert steps[1] == 20
