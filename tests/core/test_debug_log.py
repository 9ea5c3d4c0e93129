"""The debug log, and the ranges for PyTorch's profiler."""

import logging
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from gossamer.cli import run
from gossamer.cluster.checkpoints.host_copies import HostCopies
from gossamer.comm.codec.payloads import decode_into, encoded
from gossamer.core.debug_log import is_debug_line, start_debug_log
from gossamer.outer.nesterov import nesterov_step_


@pytest.mark.parametrize(("level", "count"), [("", 0), ("info", 1), ("DEBUG", 2)])
def test_the_variable_sets_the_level(
    level: str, count: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    logger = logging.getLogger("gossamer")
    monkeypatch.setattr(logger, "handlers", [])
    monkeypatch.setattr(logger, "propagate", False)  # away from pytest's handlers
    monkeypatch.setenv("GOSSAMER_LOG", level)
    start_debug_log()
    start_debug_log()
    logger.getChild("module").info("a decision")
    logger.getChild("module").debug("a retry")
    logger.setLevel(logging.NOTSET)
    assert [is_debug_line(line) for line in capsys.readouterr().err.splitlines()] == [True] * count


def test_an_unknown_level_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("GOSSAMER_LOG", "loud")
    assert run(["recipes"]) == 2
    said = capsys.readouterr().err
    assert all(fact in said for fact in ("GOSSAMER_LOG", "loud", "debug"))


def test_the_profiler_shows_ranges_of_other_threads() -> None:
    def work() -> None:
        point, velocity, delta = torch.ones(3, 64)
        decode_into(encoded(delta, "int8"), "int8", delta)
        nesterov_step_(point, velocity, delta, learning_rate=0.7, momentum=0.9)
        HostCopies().of({"point": point})

    config = torch.profiler._ExperimentalConfig(profile_all_threads=True)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(work).result()
        with torch.profiler.profile(experimental_config=config, acc_events=True) as profile:
            thread.submit(work).result()
    wanted = {f"gossamer::{name}" for name in ("encode", "decode", "outer_step", "checkpoint_copy")}
    assert wanted <= {event.name for event in profile.events()}
