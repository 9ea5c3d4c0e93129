"""Samples of another thread's stack, while that thread runs."""

import gc
import sys
import threading
from types import SimpleNamespace

import pytest

from gossamer.program.watchdog.hangs import position_of


def test_a_frame_that_ends_while_it_is_read_counts_as_movement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    here = sys._getframe()
    torn = SimpleNamespace(f_globals={}, f_code=here.f_code, f_lineno=1, f_back={})
    monkeypatch.setattr(sys, "_current_frames", lambda: {1: torn})
    assert position_of(1, steps=0) != position_of(1, steps=0)


def test_no_garbage_is_collected_during_a_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    frames = {threading.get_ident(): sys._getframe()}
    collects = []

    def current_frames() -> object:
        collects.append(gc.isenabled())
        return frames

    monkeypatch.setattr(sys, "_current_frames", current_frames)
    assert position_of(threading.get_ident(), steps=0).line.startswith(__file__)
    assert collects == [False]
    assert gc.isenabled()
