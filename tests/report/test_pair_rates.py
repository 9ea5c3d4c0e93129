"""The rates of pairs, from the processes' reports and events to the status and the report."""

import asyncio
import io
import json
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from gossamer import cli
from gossamer.cluster.record.journal import Journal
from gossamer.report.pair_rates import Pair, pairs_of_events, rate_table
from gossamer.runtime.membership.protocol import PAIRS_SHOWN, PairRate, most_telling
from harnesses.coordinators import Worker, running

MBIT = 1e6 / 8


def event(destination: str, process: str, sources: dict[str, tuple[float, float, str]]) -> Any:
    """A "rates" event; each source with its megabits, its seconds and its path."""
    cells = {
        name: {"bytes": megabits * MBIT, "seconds": seconds, "path": path}
        for name, (megabits, seconds, path) in sources.items()
    }
    return {"destination": destination, "process": process, "sources": cells}


def words(text: str) -> list[list[str]]:
    return [line.split() for line in text.splitlines()]


def printed(pairs: list[Pair]) -> str:
    table = rate_table(pairs)
    assert table is not None
    out = io.StringIO()
    Console(file=out, width=200).print(table.for_terminal())
    assert max(len(line.rstrip()) for line in out.getvalue().splitlines()) <= 80
    return out.getvalue()


def test_the_processes_of_a_worker_are_summed_and_the_events_of_one_are_not() -> None:
    events = [
        event("worker 0", "first", {"worker 1": (10, 1, "direct")}),
        event("worker 0", "first", {"worker 1": (100, 2, "direct")}),
        event("worker 0", "second", {"worker 1": (20, 2, "relayed")}),
    ]
    assert pairs_of_events(events) == [Pair("worker 1", "worker 0", 30 * MBIT, "relayed")]


def test_the_largest_matrix_fits_into_80_columns() -> None:
    names = [f"worker {index}" for index in range(7)] + ["syncer 0"]
    pairs = [Pair(a, b, 25_000 * MBIT, "relayed") for a in names for b in names if a != b]
    assert ["syncer", "0", *["*25000"] * 7] in words(printed(pairs))


def test_among_many_workers_the_slowest_and_the_relayed_pairs_are_named() -> None:
    def path(i: int, j: int) -> str:
        return "relayed" if {i, j} <= {3, 10, 11, 12, 40} else "direct"

    pairs = [
        Pair(f"worker {i}", f"worker {j}", (5 if (i, j) == (17, 4) else 100) * MBIT, path(i, j))
        for i in range(100)
        for j in range(100)
        if i != j
    ]
    text = printed(pairs)
    assert words(text)[3] == ["worker", "17", "worker", "4", "5"] and len(words(text)) < 20
    assert "Relayed: worker 3 with workers 10-12, 40" in text
    assert "Of 9,900 pairs the median has 100" in text


def test_a_bounded_message_has_the_slowest_pairs_and_the_relayed_ones() -> None:
    pairs = [
        PairRate(source=i, destination=0, bytes_per_s=5000.0 - i, path="direct")
        for i in range(1, 5000)
    ]
    pairs.append(PairRate(source=5000, destination=0, bytes_per_s=None, path="relayed"))
    chosen = most_telling(pairs, PAIRS_SHOWN)
    assert [pair.source for pair in chosen] == list(range(5001 - PAIRS_SHOWN, 5001))


async def test_the_status_shows_what_was_reported_and_no_view_is_sent_for_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pairs = (
        PairRate(source=1, destination=0, bytes_per_s=93.5 * MBIT, path="tunnel"),
        PairRate(source=2, destination=0, bytes_per_s=None, path="relayed"),
    )
    async with running(tmp_path) as (coordinator, address):
        workers = [Worker(address) for _ in range(3)]
        for worker in workers:
            await worker.join()
        await workers[0].sees(lambda view: view.phase == "running")
        assert await workers[0].report(0, 0)
        revision = coordinator.membership.revision
        assert await workers[0].report(0, 0, pairs=pairs)
        assert coordinator.membership.revision == revision
        assert await asyncio.to_thread(cli.run, ["status", address, "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["pairs"] == [dict(pair) for pair in pairs]
        assert await asyncio.to_thread(cli.run, ["status", address]) == 0
        for worker in workers:
            await worker.die()
    lines = words(capsys.readouterr().out)
    assert ["worker", "0", "-", "*-"] in lines and ["worker", "1", "93.5", "-"] in lines


def test_the_report_joins_the_folders_of_workers_and_syncers(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    about = {"method": "m", "workers": 2, "seed": 0, "world": "cluster", "run_id": "ab" * 16}
    for index, path in enumerate(["direct", "relayed"]):
        own = {**about, "worker": index, "settings": {}}
        journal = Journal(tmp_path / f"worker-00{index}", own)
        journal.on_event("joined", {"round": 0})
        journal.on_event("rates", event(f"worker {index}", "p", {"syncer 0": (80, 2, path)}))
    rates = event("syncer 0", "p", {"worker 0": (7, 1, "direct")})
    (tmp_path / "syncer-000").mkdir()
    summary = {"schema_version": 1, "syncer": 0, "run_id": about["run_id"], "rates": rates}
    (tmp_path / "syncer-000" / "summary.json").write_text(json.dumps(summary))
    assert cli.run(["report", str(tmp_path)]) == 0
    lines = words(capsys.readouterr().out)
    assert ["syncer", "0", "40", "*40"] in lines and ["worker", "0", "-", "7"] in lines
    page = (tmp_path / "report.html").read_text()
    assert "<tr><td>syncer 0</td><td>40</td><td>*40</td><td></td></tr>" in page
