"""The fold of events into a run's record, from events and from the journals of all releases."""

import json
from pathlib import Path
from typing import Any

import pytest

import gossamer as gm
from gossamer.cluster.record.fold import RunFold
from gossamer.cluster.record.journal import Journal
from gossamer.core.files.metrics_file import MetricsFile
from gossamer.report.reading import journals as long_journals
from gossamer.report.reading.history import read_runs
from gossamer.report.reading.records import DEAD, whole_runs

STORED = Path(__file__).parents[1] / "releases" / "stored"
ABOUT = {"method": "m", "workers": 2, "seed": 0, "world": "cluster", "run_id": "a", "settings": {}}


def told(
    rounds: int, loss: float | None, samples: int = 0, train_s: float = 1, sent: int = 0
) -> dict[str, Any]:
    return {
        "round": rounds, "loss": loss, "samples": samples, "time_s": 2, "train_time_s": train_s,
        "failed_transfers": 1, "bytes_sent": sent, "bytes_by_kind": {"outer": sent},
        "records": {"retries": {"count": 1, "mean": 2.0}},
    }  # fmt: skip


def losses(fold: RunFold) -> list[float]:
    return [event["train_loss"] for event in fold.events() if event["kind"] == "round"]


def test_a_round_is_complete_when_all_who_take_part_have_done_it() -> None:
    fold = RunFold(2, keeps=False)
    fold.add("boundary", told(1, 4.0, 8, 1, 10), worker=0, time_s=2)
    assert fold.complete([0, 1], 2) == []
    fold.add("boundary", told(1, 2.0, 8, 2, 30), worker=1, time_s=3)
    (event,) = fold.complete([0, 1], 3)
    assert [event[key] for key in ("round", "train_loss", "workers", "time_s")] == [1, 3.0, 2, 3]
    assert event["utilization"] == 3 / 4 and event["bytes_sent_total"] == 40
    assert fold.complete([0, 1], 4) == []
    fold.add("boundary", told(2, 1.0, 16, 2, 20), worker=0, time_s=4)
    (event,) = fold.complete([0], 4)  # worker 1 is lost
    assert [event[key] for key in ("round", "train_loss", "workers")] == [2, 1.0, 1]
    assert fold.events() == []


def test_what_a_process_has_done_counts_when_another_follows_it_and_in_the_next_session() -> None:
    fold = RunFold(1)
    for samples in (8, 16):  # two processes, each counting from zero
        fold.add("started", {}, worker=0, time_s=0)
        fold.add("boundary", told(1, 1.0, samples, 1, 10), worker=0, time_s=0)
    (event,) = fold.complete([0], 3.0)
    assert event["totals"]["samples"] == 24
    later = RunFold(1, json.loads(json.dumps(event)))
    later.add("boundary", told(2, 1.0, 8, 2, 10), worker=0, time_s=3.0)
    summary = later.totals()
    assert summary["samples"] == 32 and summary["bytes_sent_total"] == 30
    assert summary["time_s"] == 3.0 and summary["train_time_s"] == 4.0
    assert summary["utilization"] == 4 / 6 and summary["failed_transfers"] == 3
    assert summary["records"] == {"retries": {"count": 3, "mean": 2.0}}
    assert [event["round"] for event in later.complete([0], 3.0)] == [2]


def test_held_out_losses_are_weighted_by_their_counts() -> None:
    fold = RunFold(2)
    for worker, (loss_sum, count) in enumerate([(2.0, 1), (18.0, 3)]):
        fields = {"round": 5, "loss_sum": loss_sum, "count": count, "replica": True}
        fold.add("held_out", fields, worker=worker, time_s=1)
    fold.add("disagreement", {"round": 5, "l2": 0.5, "js": None}, time_s=2)
    (event,) = fold.events()
    assert (event["eval_loss"], event["replica"], event["consensus_l2"]) == (5.0, True, 0.5)


@pytest.mark.parametrize("syncers", [0, 1])
def test_a_rollback_abandons_rounds_even_if_they_are_reported_after_it(syncers: int) -> None:
    fold = RunFold(2, num_syncers=syncers)
    for index, loss in enumerate([3.0, 80.0, 90.0], start=1):
        fold.add("boundary", told(index, loss), worker=0, time_s=index, generation=0)
    fold.add("rollback", {"from_round": 3, "to_round": 1, "generation": 1}, time_s=4)
    assert fold.state() == "stopped after round 1"
    fold.add("boundary", told(2, 2.0), worker=0, time_s=5, generation=1)
    fold.add("boundary", told(2, 70.0), worker=1, time_s=6, generation=0)
    assert losses(fold) == [3.0, 2.0]
    assert [row["loss"] for row in fold.abandoned] == [80.0, 90.0, 70.0]


def test_rounds_that_a_journal_has_twice_count_once(tmp_path: Path) -> None:
    lives = [(0, None), (1, 3.0), (2, 80.0), (3, 90.0)], [(1, None), (2, 2.0)]
    for generation, life in enumerate(lives):
        journal = Journal(tmp_path / "worker-000", {**ABOUT, "worker": 0})
        journal.generation = generation
        for done, (index, loss) in enumerate(life):
            journal.on_event("boundary", told(index, loss, samples=10 * done))
    journal.on_event("failed", {"reason": "no disk"})
    loaded = gm.load(tmp_path)
    for record in (*loaded, *loaded.runs):
        assert [point.value for point in record.points("train_loss")] == [3.0, 2.0]
        assert (record.row["samples"], record.state) == (40, "failed: no disk")
    assert [row["round"] for row in loaded.runs[0].abandoned] == [2, 3]
    assert [event["worker"] for event in loaded.runs[0].of("lost")] == [0]  # seen by no peer


@pytest.mark.extended
def test_a_report_reads_some_rounds_of_long_journals_and_has_the_same_figures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_journals, "ROUNDS_MAX", 1000)
    for generation, life in enumerate([range(1502), range(1301, 3000)]):  # killed, and gone back
        journals = [
            Journal(tmp_path / f"worker-00{worker}", {**ABOUT, "worker": worker})
            for worker in range(2)
        ]
        for done, index in enumerate(life):
            for worker, journal in enumerate(journals):
                loss = 50.0 if (worker, index) == (1, 333) else worker + 1 / (1 + index)
                journal.generation = generation
                journal.on_event("boundary", told(index, loss if done else None, done, sent=done))
                if index % 10 == 5:
                    fields = {"round": index, "loss_sum": loss, "count": 1, "replica": False}
                    journal.on_event("held_out", fields)
    (whole,) = gm.load(tmp_path).runs
    (shown,) = whole_runs(read_runs([tmp_path])[0])
    assert shown.is_thinned and len(shown.of("round")) < len(whole.of("round")) / 3
    assert (shown.row, shown.state, shown.faults()) == (whole.row, whole.state, whole.faults())
    for key in ("train_loss", "eval_loss"):
        assert set(shown.points(key)) <= set(whole.points(key))
    assert {1, 333, 1301, 1302, 2999} <= {point.round for point in shown.points("train_loss")}


def test_journals_without_a_common_clock_are_aligned_by_rounds(tmp_path: Path) -> None:
    """A round takes 10 s; worker 1 is away from round 2 to 4, while its clock stands still."""
    written = (
        [
            ("start", 0, 0),
            ("round", 1, 10),
            ("lost", 1, 12),
            *(("round", n, 10 * n) for n in range(2, 6)),
        ],
        [("start", 0, 0), ("round", 1, 10), ("start", 0, 10), ("joined", 4, 10), ("round", 5, 20)],
    )
    for worker, events in enumerate(written):
        file = MetricsFile(tmp_path / f"worker-00{worker}")
        file.prepare()
        for kind, index, time_s in events:
            own = {"start": {**ABOUT, "worker": worker}, "lost": {"worker": 1}}.get(kind, {})
            file.append(kind, {"round": index, "time_s": time_s, "train_loss": 1.0, **own})
    (run,) = gm.load(tmp_path).runs
    assert [span for span in run.spans() if span.activity == DEAD] == [(1, DEAD, 12, 40)]


@pytest.mark.parametrize("release", sorted(path.parent.name for path in STORED.glob("*/join")))
def test_a_finished_loop_of_an_earlier_release_is_finished(release: str) -> None:
    folder = STORED / release / "join"
    summary = json.loads((folder / "worker-000/summary.json").read_text())
    loaded = gm.load(folder)
    for record in (loaded[0], loaded.runs[0]):
        assert record.state == "finished"
        assert record.row["samples"] == summary["samples"]
        assert record.row["rounds_done"] == summary["rounds_completed"]
