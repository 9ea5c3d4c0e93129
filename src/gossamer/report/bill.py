"""The time and the machine time of a run over SSH, by the launching machine's clock.

A coordinator counts only from the first round on, and its figures are lost with its host.
"""

import time
from itertools import pairwise
from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from gossamer.measure.costs import Bill, Span
from gossamer.notices import notify
from gossamer.utils.files import write_atomically

BILL_FILE = "bill.json"

Phase = Literal["setup", "running", "moving", "ended"]  # "moving": off a lost host


class _Entry(BaseModel):
    """A phase of the run, which lasts until the next entry."""

    phase: Phase
    sites: int
    at_s: float


class _Entries(BaseModel):
    """The content of `BILL_FILE`."""

    version: Literal[1] = 1
    entries: list[_Entry]


def begin(folder: Path, sites: int, began_s: float) -> None:
    """Open the bill of a new run. One that began before 0.10.0 never gets any."""
    _write(folder, [_Entry(phase="setup", sites=sites, at_s=began_s)])


def enter(folder: Path, phase: Phase, sites: int, ago_s: float = 0.0) -> None:
    """Note that a phase has begun. A setup or move counts only if the run then starts."""
    entries = _read(folder)
    if entries:
        at_s = max(time.time() - ago_s, entries[-1].at_s)
        _write(folder, [*entries, _Entry(phase=phase, sites=sites, at_s=at_s)])


def read(folder: Path) -> Bill | None:
    """Return the sums up to the run's last end; None if it has no bill, or goes on."""
    entries = _read(folder)
    total = _sum(entries, "setup", "running", "moving")
    if not total.machine_s or entries[-1].phase == "running":
        return None
    has_moved = any(entry.phase == "moving" for entry in entries)
    return Bill(total, with_moves=_sum(entries, "running", "moving") if has_moved else None)


def _sum(entries: list[_Entry], *phases: Phase) -> Span:
    time_s = 0.0
    machine_s = 0.0
    for entry, following in pairwise(entries):
        has_broken_off = entry.phase != "running" and following.phase != "running"
        if entry.phase in phases and not has_broken_off:
            seconds = following.at_s - entry.at_s
            time_s += seconds
            machine_s += entry.sites * seconds
    return Span(time_s, machine_s, max((entry.sites for entry in entries), default=0))


def _read(folder: Path) -> list[_Entry]:
    path = folder / BILL_FILE
    try:
        return _Entries.model_validate_json(path.read_bytes()).entries
    except FileNotFoundError:
        return []
    except ValueError:
        notify("bill_damaged", f"{path} is damaged, so the verdict lacks the setup and any move")
        return []


def _write(folder: Path, entries: list[_Entry]) -> None:
    write_atomically(folder / BILL_FILE, _Entries(entries=entries).model_dump_json(indent=2))
