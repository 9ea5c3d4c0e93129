"""`gossamer reproduce`: every table can be made, and the quick ones agree with the papers."""

import json
from pathlib import Path

import pytest

from gossamer import cli
from gossamer.errors import ConfigError
from gossamer.lab.reproduce.bandwidth import SETTINGS
from gossamer.lab.reproduce.catalogue import TABLES, find_tables
from gossamer.lab.reproduce.findings import Contest, Order
from gossamer.lab.reproduce.tuned import Results

CONTESTS = {name: table.make for name, table in TABLES.items() if isinstance(table.make, Contest)}


@pytest.mark.extended
@pytest.mark.parametrize("name", CONTESTS)
def test_all_runs_of_a_tuned_comparison_can_begin(name: str, tmp_path: Path) -> None:
    contest = CONTESTS[name]
    for one in contest.comparisons(Order(Results(tmp_path / "none"))):
        assert one.num_done == 0
        firsts = sum(3 if len(each.outer) == 3 else 4 for each in contest.contenders)
        assert len(one.ready()) == firsts * contest.tuning_seeds
    known = {contender.label for contender in contest.contenders}
    assert all(set(setting.published) <= known for setting in contest.settings)


def test_the_random_graphs_are_the_papers(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["reproduce", "gasloc/graphs", "--json"]) == 0
    (table,) = json.loads(capsys.readouterr().out)["tables"]
    for row in table["rows"]:
        assert row["mean of L"] == pytest.approx(row["paper's L"], abs=1e-4)
        assert row["mean of L²"] == pytest.approx(row["paper's L²"], abs=1e-4)


@pytest.mark.extended
def test_a_straggler_takes_the_published_steps(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.lab.reproduce.gasloc._TIMED_ROUNDS", 5)
    assert cli.run(["reproduce", "gasloc/local-steps", "--json"]) == 0
    (table,) = json.loads(capsys.readouterr().out)["tables"]
    assert [row["straggler's steps"] for row in table["rows"]] == [1, 15, 15, 30]
    for row, published_s in zip(table["rows"], (2 * 30 + 1, 45, 45, 45), strict=True):
        assert row["by_time"] < published_s <= row["by_link"] <= row["equal"]


def test_results_are_shown_without_running_anything(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = tmp_path / "none.jsonl"
    file.touch()
    words = ["reproduce", "gasloc/one-step", "--results", str(file), "--show", "--json"]
    assert cli.run(words) == 0
    (table,) = json.loads(capsys.readouterr().out)["tables"]
    assert table["rows"] == []
    assert "54 runs are missing" in table["remarks"][-1]
    assert not file.read_bytes()


@pytest.mark.parametrize(
    "words", ["gasloc/one-step --show --results", "--show --results", "gasloc/graphs --recipe"]
)
def test_a_missing_file_is_an_error(
    words: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert cli.run(["reproduce", *words.split(), str(tmp_path / "mistyped")]) == 2
    printed = capsys.readouterr()
    assert "mistyped" in printed.err and not printed.out


def test_auto_says_once_which_device_it_took(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "gossamer.lab.reproduce.findings.run_comparison", lambda *given: None
    )  # hours
    words = ["reproduce", "gasloc/many-steps", "--results", str(tmp_path / "none.jsonl")]
    (tmp_path / "none.jsonl").touch()
    for more, times in (([], 1), (["--show"], 0), (["--set", "train.device=cpu"], 0)):
        assert cli.run([*words, *more]) == 0
        assert capsys.readouterr().err.count("training on cpu (PyTorch finds no GPU)") == times


def test_a_paper_stands_for_all_its_tables() -> None:
    assert {table.name for table in find_tables("gasloc")} == {
        name for name in TABLES if name.startswith("gasloc/")
    }
    assert [table.name for table in find_tables("local-mixvr/rounds")] == ["local-mixvr/rounds"]


def test_an_unknown_table_is_refused_with_the_nearest() -> None:
    with pytest.raises(ConfigError, match="did you mean 'gasloc'"):
        find_tables("gaslok")


@pytest.mark.extended
def test_decoupled_diloco_has_its_tables_too(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With few of their cells."""
    monkeypatch.setattr("gossamer.cli.reproduce.usable_cores", lambda: 1)
    monkeypatch.setattr("gossamer.lab.reproduce.goodput.CHIPS", (150e3,))
    monkeypatch.setattr("gossamer.lab.reproduce.goodput.LEARNERS", ())
    monkeypatch.setattr("gossamer.lab.reproduce.bandwidth.SETTINGS", SETTINGS[:1])
    assert cli.run(["reproduce", "decoupled-diloco", "--json"]) == 0
    goodput, uptime, bandwidth = json.loads(capsys.readouterr().out)["tables"]
    assert goodput["rows"][1]["150k"].endswith("(88)") and "fitted" in uptime["remarks"][-1]
    assert bandwidth["rows"][0]["50%"].endswith("(49)")


@pytest.mark.extended
@pytest.mark.parametrize("option", ["--set=train.rounds=7", "--recipe=paper-images"])
def test_only_a_table_without_a_recipe_says_that_it_ignores_an_option(
    option: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (file := tmp_path / "none.jsonl").touch()
    assert cli.run(["reproduce", "local-mixvr", option, "--show", f"--results={file}"]) == 0
    (line,) = (line for line in capsys.readouterr().err.splitlines() if "warning" in line)
    assert "local-mixvr/rounds" in line and option.partition("=")[0] in line
