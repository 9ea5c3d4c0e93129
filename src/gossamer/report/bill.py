"""The time and the machine time of a run over SSH, by the launching machine's clock.

A coordinator counts only from the first round on, and its figures are lost with its host.
"""

import time
from itertools import pairwise
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, Field

from gossamer.core.files.atomic import write_atomically
from gossamer.notices import notify
from gossamer.runtime.performance.costs import Bill, Span

BILL_FILE = "bill.json"

Phase = Literal["setup", "running", "moving", "ended"]  # "moving": off a lost host


class _Entry(BaseModel):
    """A phase of the run, which lasts until the next entry."""

    phase: Phase
    sites: int
    at_s: float


class _Download(BaseModel):
    """A fetch of the run's results, during which its hosts are still rented."""

    sites: int
    time_s: float
    num_bytes: int


class _Entries(BaseModel):
    """The content of `BILL_FILE`."""

    version: Literal[1] = 1
    entries: list[_Entry] = Field(min_length=1)
    downloads: list[_Download] = []


def begin(folder: Path, sites: int, began_s: float) -> None:
    """Open the bill of a new run. A resumed one without a bill never gets any."""
    _write(folder, _Entries(entries=[_Entry(phase="setup", sites=sites, at_s=began_s)]))


def enter(folder: Path, phase: Phase, sites: int, ago_s: float = 0.0) -> None:
    """Note that a phase has begun. A setup or move counts only if the run then starts."""
    stored = _read(folder)
    if stored is not None:
        at_s = max(time.time() - ago_s, stored.entries[-1].at_s)
        stored.entries.append(_Entry(phase=phase, sites=sites, at_s=at_s))
        _write(folder, stored)


def add_download(folder: Path, sites: int, time_s: float, num_bytes: int) -> None:
    """Note that results were fetched; `time_s` is the part after an end of the run."""
    stored = _read(folder)
    if stored is not None:
        stored.downloads.append(_Download(sites=sites, time_s=time_s, num_bytes=num_bytes))
        _write(folder, stored)


def read(folder: Path) -> Bill | None:
    """Return the sums up to the run's last end, and its downloads; None without, or if it runs."""
    stored = _read(folder)
    if stored is None:
        return None
    entries = stored.entries
    on_hosts = _sum(entries, "setup", "running", "moving")
    if not on_hosts.machine_s or entries[-1].phase == "running":
        return None
    download_s = sum(each.time_s for each in stored.downloads)
    machine_s = sum(each.sites * each.time_s for each in stored.downloads)
    has_moved = any(entry.phase == "moving" for entry in entries)
    return Bill(
        Span(on_hosts.time_s + download_s, on_hosts.machine_s + machine_s, on_hosts.sites),
        with_moves=_sum(entries, "running", "moving") if has_moved else None,
        download_s=download_s,
        download_bytes=sum(each.num_bytes for each in stored.downloads),
    )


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


def _read(folder: Path) -> _Entries | None:
    path = folder / BILL_FILE
    try:
        return _Entries.model_validate_json(path.read_bytes())
    except FileNotFoundError:
        return None
    except ValueError:
        notify("bill_damaged", f"{path} is damaged, so the verdict lacks the setup and any move")
        return None


def _write(folder: Path, stored: _Entries) -> None:
    write_atomically(folder / BILL_FILE, stored.model_dump_json(indent=2))
