"""What the tests of `gossamer launch` share: a user's program, and waiting for output."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossamer.report.run_folder import RunFolder

PATIENCE_S = 240.0


def wait_for(path: Path, condition: Callable[[str], bool], process: Any) -> str:
    """Until what a process writes fulfils the condition."""
    due_s = time.monotonic() + PATIENCE_S
    while not condition(text := path.read_text()):
        assert process.poll() is None and time.monotonic() < due_s, text
        time.sleep(0.05)
    return text


PROGRAM = str(Path(__file__).with_name("site_program.py"))


def rounds_done(folder: Path) -> int:
    """The rounds that all workers of a launched run have done; its console shows only some."""
    events = RunFolder(folder).events() if (folder / "metrics.jsonl").exists() else []
    done = {e.get("worker"): e["round"] for e in events if e["kind"] in ("round", "reported")}
    return int(min(done.values(), default=0))
