"""The page of a run that was rolled back."""

from pathlib import Path
from typing import Any

from gossamer.report.drawing.figures import loss_plots
from gossamer.report.reading.history import RunHistory
from gossamer.report.tables import table_cells


def test_the_top_chart_has_no_gap_and_the_table_names_the_method() -> None:
    start = {"run_id": "a" * 32, "workers": 1, "syncers": 0, "rounds": 99, "at_s": 0.0}
    events: list[dict[str, Any]] = [
        {"kind": "start", "name": "", "configuration": {"method": {"name": "gasloc"}}, **start}
    ]
    for count, index in enumerate([*range(1, 51), 4, 5, 6], start=1):
        row = {"round": index, "generation": int(count > 50), "at_s": float(count)}
        times = {"training_s": 1.0, "hidden_s": 0.0, "blocked_s": 0.0}
        events.append({"kind": "boundary", "worker": 0, **row, **times})
        events.append({"kind": "round", "train_loss": 1 / index, "samples_total": 8 * count, **row})
        if count == 50:
            events.append({"kind": "rollback", "generation": 1, "to_round": 3, "at_s": 50.5})
    record = RunHistory(events, Path(), "running").record()
    plots = loss_plots([record])
    for axis, step in ("time", 1), ("samples", 8):
        curve = plots[axis].columns[f"train_loss {record.label}"]
        assert list(curve["x"]) == [step * index for index in range(1, 7)]
        assert "undone" in plots[axis].about
    assert record.row["time_s"] == 53
    assert table_cells([record.row])[1][0][0].startswith("gasloc")
