"""`gossamer launch` without --rounds: the program gives the length."""

import json
from pathlib import Path

import pytest

import gossamer as gm
from gossamer import cli
from gossamer.cli.report import _follow
from harnesses.joining import coordinator
from harnesses.tiers import scheduled

pytestmark = pytest.mark.extended

PROGRAM = """
import torch, gossamer as gm
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
run = gm.join(model=model, optimizer=optimizer)
batches = iter(run.prepare(torch.utils.data.DataLoader(torch.arange(100.0))))
for step in run.steps({}):
    example = next(batches)
    with open("examples", "a") as file:
        print(int(example), file=file)
    optimizer.zero_grad()
    loss = (model(example / 100) - 5).square().sum()
    loss.backward()
    optimizer.step()
    run.step(loss, num_samples=1)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("method", ["recommended", *scheduled("diloco")])
def test_a_launched_run_follows_its_edited_program(tmp_path, monkeypatch, capsys, method):
    def answer(*words):
        capsys.readouterr()
        assert cli.run([words[0], "--json", *words[1:]]) == 0
        return json.loads(capsys.readouterr().out)

    def check_examples(summary, count):
        trained = [int(line) for line in Path("examples").read_text().split()]
        assert set(trained) == set(range(count)) and summary["samples"] == len(trained)
        assert summary["verdict"]["trained"] == summary["verdict"]["planned"] == count
        # A learner that is held up misses merges, and then trains those examples again.
        assert len(trained) == count or method == "recommended"

    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(PROGRAM.format(27))
    asked = ["--method", f"{method}:inner_steps=5,outer=auto", "--workers", "2", "--out", "run"]
    first = answer("launch", *asked, "--", "python", "train.py")
    assert first["rounds"] == 6
    check_examples(first, 2 * 27)
    Path("train.py").write_text(PROGRAM.format(34))
    longer = answer("launch", "--resume", "run")
    assert longer["status"]["outer"] == first["status"]["outer"]
    check_examples(longer, 2 * 34)
    assert answer("export", "run", "--out", "model")["round"] == longer["rounds"]
    if method == "diloco":
        assert longer["rounds"] == 6 + 2
        answer("rollback", "run", "--to", "7")  # step 32
        assert answer("launch", "--resume", "run", "--set", "method.inner_steps=1")["rounds"] == 9
    else:
        answer("rollback", "run", "--to", str(answer("rollback", "run")["rounds"][0]))
        assert answer("launch", "--resume", "run")["rounds"] == longer["rounds"]
    assert "diloco" in str(answer("report", "run"))


@pytest.mark.slow
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(
    ("length", "words"), [("run.num_steps", "no --rounds"), ("9 + run.worker", "the same length")]
)
def test_a_refused_length_ends_the_launch_without_restarts(
    tmp_path, monkeypatch, capsys, length, words
):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(PROGRAM.format(length))
    asked = ["--method", "diloco", "--workers", "2", "--out", "run"]
    assert cli.run(["launch", *asked, "--", "python", "train.py"]) == 2
    assert words in capsys.readouterr().err.splitlines()[-1] and not Path("run").exists()


def test_status_and_page_say_that_the_length_is_awaited(tmp_path, capsys):
    with coordinator(tmp_path, gm.DiLoCo(outer="auto"), workers=2, rounds=None) as address:
        assert cli.run(["status", address]) == 0
        assert "how long they train" in capsys.readouterr().out
        assert "how long they train" in _follow([address], None, None)().html()


@pytest.mark.scheduled
@pytest.mark.usefixtures("warm_python")
def test_a_spoilt_result_stays_spoilt_until_the_run_trains_on(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(PROGRAM.format(10))
    assert cli.run(["launch", "--workers", "2", "--out", "run", "--", "python", "train.py"]) == 0
    summary = Path("run/summary.json")
    summary.write_text(json.dumps(json.loads(summary.read_text()) | {"failure": "data is lost"}))
    assert cli.run(["launch", "--resume", "run"]) == 3
    assert "spoilt: data is lost" in capsys.readouterr().err
    assert json.loads(summary.read_text())["failure"] == "data is lost"
    Path("train.py").write_text(PROGRAM.format(20))
    assert cli.run(["launch", "--resume", "run"]) == 0
