"""`gm.join` without a `with`: `Run.start`, `Run.finish`, and programs that end between them."""

import gc
import subprocess
import sys
import weakref
from pathlib import Path

import pytest
from torch import nn

import gossamer as gm
from harnesses.joining import PATIENCE_S, coordinator

METHOD = gm.LocalSGD(inner_steps=2)
PROGRAM = """
import multiprocessing, sys
import gossamer as gm, torch
from gossamer.program.site.site_run import SiteRun

def leave(run, error=None, leave=SiteRun.leave):
    print("left with", repr(error), flush=True)
    leave(run, error)

SiteRun.leave = leave
run = gm.join(sys.argv[1], method=gm.LocalSGD(inner_steps=2), model=torch.nn.Linear(1, 1)).start()
child = multiprocessing.get_context("fork").Process()  # as of a data loader
child.start()
child.join()
run.step()
"""


def test_a_loader_that_is_prepared_too_late_is_told_where_it_goes() -> None:
    run = gm.join(model=nn.Linear(1, 1))
    for _ in run.steps(1):
        with pytest.raises(gm.ConfigError, match=r"before `run\.steps`"):
            run.prepare([1, 2])
        run.step()


def test_a_started_run_is_finished_and_freed(tmp_path: Path) -> None:
    with coordinator(tmp_path, METHOD, workers=1, rounds=2) as address:
        run = gm.join(address, method=METHOD, model=nn.Linear(1, 1))
        with pytest.raises(gm.ConfigError, match="has not been started"):
            run.finish()
        assert run.start() is run
        try:
            assert [run.step() for _ in range(4)] == [True, True, True, False]
        finally:
            run.finish()
        run.finish()
        with pytest.raises(gm.ConfigError, match="has already started"):
            run.start()
    assert run.rounds_completed == 2
    held = weakref.ref(run)
    del run
    gc.collect()
    assert held() is None


def test_finishing_early_warns_the_caller(tmp_path: Path) -> None:
    with coordinator(tmp_path, METHOD, workers=1, rounds=2) as address:
        run = gm.join(address, method=METHOD, model=nn.Linear(1, 1)).start()
        with pytest.warns(UserWarning, match="after 0 of 4 steps") as caught:
            run.finish()
    assert caught[0].filename == __file__


def test_a_cell_that_has_not_finished_its_run_can_run_again(tmp_path: Path) -> None:
    with coordinator(tmp_path, METHOD, workers=1, rounds=2, linger_s=0.0) as address:
        first = gm.join(address, method=METHOD, model=nn.Linear(1, 1)).start()
        first.step()
        second = gm.join(address, method=METHOD, model=nn.Linear(1, 1))
        has_left = first.over
        first.finish(KeyboardInterrupt())
        assert has_left
        with second:
            assert [second.step() for _ in range(4)] == [True, True, True, False]


def test_an_uncaught_error_frees_the_reserved_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with coordinator(tmp_path, METHOD, workers=2, rounds=2, linger_s=0.0) as address:
        runs = []
        for has_failed in (False, False, True):
            if has_failed:  # as a notebook and Python's prompt note it
                monkeypatch.setattr(sys, "last_value", KeyError("data"), raising=False)
            runs.append(gm.join(address, method=METHOD, model=nn.Linear(1, 1)))
            assert not has_failed or runs[0]._reservation.holder is None
            assert runs[-1].worker == (len(runs) == 2)
        assert runs[-1]._reservation.holder is not None
        runs[-1]._reservation.holder.close()


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(
    ("ending", "code", "error", "warns"),
    [
        ("while run.step(): pass", 0, "None", False),
        ("sys.exit(5)", 5, "None", True),
        ("raise KeyError('data')", 1, "KeyError('data')", False),
    ],
)
def test_a_program_that_ends_without_finish_leaves_its_run(
    tmp_path: Path, ending: str, code: int, error: str, warns: bool
) -> None:
    (program := tmp_path / "train.py").write_text(PROGRAM + ending)
    with coordinator(tmp_path, METHOD, workers=1, rounds=2) as address:
        ended = subprocess.run(
            [sys.executable, str(program), address],
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
    assert (ended.returncode, ended.stdout) == (code, f"left with {error}\n"), ended.stderr
    assert ("has left the run after 1 of 4 steps" in ended.stderr) == warns
    assert ended.stderr.count("Traceback") == (code == 1)
