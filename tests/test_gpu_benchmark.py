"""The GPU benchmark computes its figures rightly, and its checks notice what they are for."""

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file

from harnesses.written_commands import ROOT

sys.path.append(str(ROOT / "benchmarks"))

from gpu_runs.checks import verdict_of
from gpu_runs.figures import figures_of
from gpu_runs.programs.marks import digests
from gpu_runs.runner import Job, Run
from gpu_runs.watch import Usage


def write_lines(path: Path, records: Iterable[dict[str, Any]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(record) + "\n" for record in records))


def ended_run(folder: Path, usage: Usage | None = None) -> Run:
    (folder / "console.txt").touch()
    return Run(Job(()), folder, -5.0, 70.0, 0, usage or Usage())


def test_the_figures_of_a_site_that_merges_every_ten_steps(tmp_path: Path) -> None:
    """Each step takes 0.5 s, with 0.25 s of CPU time at the site and 1 s at the syncer."""
    steps = [{"kind": "step", "clock_s": n / 2, "cpu_s": n / 4} for n in range(1, 121)]
    ends = {"kind": "start", "parameters": 800}, {"kind": "trained", "clock_s": 64.0}
    write_lines(tmp_path / "marks-0.jsonl", [*steps, *ends])
    journal = []
    for number, blocked_s in enumerate([3.0, 1.0, 0.25, 4.0], 1):  # the last has the last merge
        at = {"round": number, "clock_s": 15 * number - 0.1}
        totals = {"bytes_by_kind": {"fragment": 3 * 200 * number}}
        journal.append({"kind": "activity", **at, "step": 30 * number, "blocked_s": blocked_s})
        journal.append(
            {"kind": "round", **at, "totals": totals, "logged": {"effective_inner_steps": 10}}
        )
    write_lines(tmp_path / "run/worker-000/metrics.jsonl", journal)
    usage = Usage(cpu_s=[(at_s, Counter(syncer=2 * at_s)) for at_s in range(70)])
    figures = figures_of(ended_run(tmp_path, usage), alone={"step_cpu_s": 0.2})
    expected = {
        **{"step_s": 0.5, "merge_steps": 10, "answer_bits": 2},
        **{"first_blocked_s": 4, "round_blocked_s": 0.25},
        **{"start_s": 5.5, "steps_s": 63.5, "command_s": 75},
        **{"site_merge_cpu_s": 0.5, "syncer_merge_cpu_s": 10},
    }
    assert {name: figures[name] for name in expected} == pytest.approx(expected)


def checked_run(
    folder: Path, *, loss: float = 1.0, other: float = 0.0, saved: float = 0.0, merges: int = 3
) -> Run:
    """Return a run whose first site ends with a weight of 0, from a loss of 5."""
    for site, weight in enumerate((0.0, other)):
        model = torch.nn.ParameterList([torch.tensor([weight])])
        result = {"kind": "result", "loss": loss, "digests": digests(model)}
        marks = {"kind": "start", "first_loss": 5.0}, {"kind": "trained", "device_gb": None}
        write_lines(folder / f"marks-{site}.jsonl", [*marks, result])
    totals = {"records": {"merged_steps": {"count": merges}}}
    write_lines(folder / "run/syncer-000/metrics.jsonl", [{"totals": totals}])
    (folder / "run/model").mkdir()
    save_file({"weight": torch.tensor([saved])}, folder / "run/model/model.safetensors")
    return ended_run(folder)


@pytest.mark.parametrize(
    ("name", "changes", "fault"),
    [
        ("bf16", {"loss": 1.7}, None),
        ("bf16", {"loss": 1.9}, "the loss has fallen by 3.100"),
        ("bf16", {"loss": float("nan")}, "the loss has fallen by nan"),
        ("bf16", {"other": 1.0}, "equal weights"),
        ("bf16", {"saved": 1.0}, "model/"),
        ("bf16", {"merges": 0}, "nothing was merged"),
        ("kill", {}, "not trained again"),
    ],
)
def test_a_check_finds_each_fault(
    name: str, changes: dict[str, Any], fault: str | None, tmp_path: Path
) -> None:
    runs = checked_run(tmp_path / "alone"), checked_run(tmp_path / "sites", **changes)
    faults = verdict_of(name, *runs)["faults"]
    assert [fault in each for each in faults] == ([] if fault is None else [True])


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
def test_a_check_passes_between_real_processes(tmp_path: Path) -> None:
    command = [sys.executable, ROOT / "benchmarks/gpu.py", "bf16", "--device=cpu", "--out=kept"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert output.startswith("bf16: passed")
    verdict = json.loads((tmp_path / "kept/bf16.json").read_bytes())
    assert verdict["loss"] < verdict["first_loss"] / 2 and verdict["merges"] > 1
    assert (tmp_path / "kept/bf16/run/worker-001/metrics.jsonl").stat().st_size
