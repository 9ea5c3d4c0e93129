"""Samples of another thread's stack, while that thread runs."""

import sys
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
