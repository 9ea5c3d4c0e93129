"""The default method divides a program's batch between real processes, also after a resume."""

import json
import sys
from collections import Counter
from pathlib import Path

import pytest

from gossamer import cli
from gossamer.cluster.record.folder_settings import configurations_in
from harnesses.tiers import scheduled

EXAMPLES = 1800
PROGRAM = f"""
import glob, json, os, signal, time, torch, gossamer as gm
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.Adam(model.parameters(), 1e-6)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, {EXAMPLES} // 6)
run = gm.join(model=model, optimizer=optimizer)
accumulate = run.accumulation(6)
loader, scheduler = run.prepare(torch.utils.data.DataLoader(range({EXAMPLES})), scheduler)
seen = open(f"seen-{{run.num_workers}}", "a", buffering=1)
merges = set()  # that the syncer has saved, beside its first weights
for _ in run.epochs(1):
    for number, example in enumerate(loader, 1):
        model(example.float()).sum().backward()
        share = optimizer.param_groups[0]["lr"] / 1e-6
        print(json.dumps([int(example), accumulate, run.progress, share]), file=seen)
        if number % accumulate == 0:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            merges |= set(glob.glob("run/syncer-000/merge-*[1-9]*"))
            is_early = run.progress > 0.45 and len(merges) < 2  # to be killed, on a busy machine
            time.sleep(0.5 if is_early and run.num_workers == 2 else 0.01)
            run.step(1.0 + run.worker)
        if run.num_workers == 2 and run.progress > 0.7:
            os.kill(os.getpid(), signal.SIGKILL)
"""


def seen_by(sites: int) -> list[list[float]]:
    return [json.loads(line) for line in Path(f"seen-{sites}").read_text().splitlines()]


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_killed_run_resumes_on_more_sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(PROGRAM)
    words = ["--workers=2", "--out=run", "--restarts=0", "--set=cluster.checkpoint_every=1"]
    assert cli.run(["launch", *words, "--", sys.executable, "train.py"]) != 0
    assert next(configurations_in(Path("run")))["method"]["inner_steps"] == 2 * 30
    assert cli.run(["launch", "--resume", "run", "--workers=3"]) == 0

    stored = next(configurations_in(Path("run")))
    assert (stored["method"]["inner_steps"], stored["train"]["workers"]) == (3 * 30, 3)
    first, later = seen_by(2), seen_by(3)
    assert ({row[1] for row in first}, {row[1] for row in later}) == ({3}, {2})
    assert {row[0] for row in first + later} == set(range(EXAMPLES))
    assert len(later) < 0.9 * EXAMPLES
    assert max(Counter(row[0] for row in later).values()) <= 2  # a last step may be filled up
    for _, _, progress, share in first + later:
        assert share == pytest.approx(1 - progress, abs=0.02)


BY_EPOCHS = """
import time, torch, gossamer as gm
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.Adam(model.parameters(), 1e-6)
run = gm.join(model=model, optimizer=optimizer)
accumulate = run.accumulation(2)
loader = run.prepare(torch.utils.data.DataLoader(range(240)))
seen = open("seen-2", "a", buffering=1)
for _ in run.epochs({}):
    for number, example in enumerate(loader, 1):
        model(example.float()).sum().backward()
        print([int(example), accumulate], file=seen)
        if number % accumulate == 0:
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.005)
            run.step(1.0 + run.worker)
"""


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(
    "method", ["recommended", *scheduled("gasloc-auto", "factored_gossip-auto")]
)
def test_later_rounds_are_refused_and_more_epochs_keep_the_batch(
    tmp_path, monkeypatch, capsys, method
):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(BY_EPOCHS.format(1))
    settings = ["--workers=2", f"--method={method}"]
    assert cli.run(["launch", *settings, "--out=run", "--", sys.executable, "train.py"]) == 0
    first = next(configurations_in(Path("run")))

    resume = ["launch", "--resume=run"]
    by_hand = ["coordinator", *settings, "--store=run/coordinator.sqlite", "--listen=127.0.0.1:0"]
    for command in resume, by_hand:
        assert cli.run([*command, "--rounds=12"]) == 2
        line = capsys.readouterr().err.splitlines()[-1]
        assert "the program's whole batch" in line
        assert ("from 60 to 30 steps" in line) == (method == "recommended")
        assert Path("run/summary.json").is_file()
        assert len(list(Path("run").glob("worker-*/summary.json"))) == 2

    Path("seen-2").unlink()
    Path("train.py").write_text(BY_EPOCHS.format(2))
    assert cli.run(resume) == 0
    later = next(configurations_in(Path("run")))
    assert later["method"] == first["method"]
    assert {tuple(row) for row in seen_by(2)} == {(example, 1) for example in range(240)}

    Path("seen-2").unlink()
    Path("train.py").write_text(BY_EPOCHS.format(3))
    completed = later["train"]["rounds"]
    assert cli.run([*resume, f"--rounds={completed}", "--set=train.global_batch=grow"]) == 0
    assert not seen_by(2)
