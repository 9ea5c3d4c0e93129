"""What the tests of `gossamer launch` share: a user's program, and waiting for output."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

PATIENCE_S = 240.0


def wait_for(path: Path, condition: Callable[[str], bool], process: Any) -> str:
    """Until what a process writes fulfils the condition."""
    due_s = time.monotonic() + PATIENCE_S
    while not condition(text := path.read_text()):
        assert process.poll() is None and time.monotonic() < due_s, text
        time.sleep(0.05)
    return text


PROGRAM = str(Path(__file__).with_name("site_program.py"))
