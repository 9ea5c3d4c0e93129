"""`gossamer plan` and `gossamer probe` on the command line."""

import shutil
import socket
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from gossamer.cli import probe
from gossamer.cli.compare import UNTRAINED
from gossamer.cluster.probe import MeasuredLinks
from gossamer.core.units import format_bytes, format_duration
from gossamer.errors import ConfigError
from gossamer.recipe.loading import build_recipe, dump_recipe, load_recipe, variant
from harnesses.tiers import scheduled

ASKED = ("plan", "--parameters", "7B", "--site", "8xH100", "--site", "8xA100", "--tokens", "140B")


@pytest.mark.extended
def test_the_recommendation_comes_first(gossamer: Any) -> None:
    outcome = gossamer(*ASKED, "--link", "1Gbit/s", "--price", "2", "--method", "diloco")
    assert outcome.code == 0, outcome.err
    first, why, *rest = outcome.out.splitlines()
    assert first.startswith("Recommended: ") and why.startswith("Why: ")
    assert any(line.startswith("One site alone: 8xH100 ") for line in rest)
    assert "40% of their peak" in outcome.err


@pytest.mark.extended
def test_machines_get_the_planned_size(gossamer: Any) -> None:
    content = gossamer(*ASKED, "--link", "1Gbit/s", "--method", "diloco", "--json").json
    assert content["parameters"] == 7e9
    (row,) = content["rows"]
    assert row["method"] == "diloco" and row["memory"] == pytest.approx(24 * 7e9, rel=1e-3)


@pytest.mark.extended
def test_the_pause_and_host_memory_are_shown(gossamer: Any) -> None:
    asked = (*ASKED, "--site", "4xH200", "--link", "1Gbit/s", "--method", "decoupled_diloco")
    (row,) = gossamer(*asked, "--json").json["rows"]
    first, second, third = row["rank_host_memory"]
    assert first == second == third / 2 and row["pause_s"] > 0
    out = gossamer(*asked).out
    assert f"training pauses for {format_duration(row['pause_s'])} " in out
    assert f"8xH100 {format_bytes(8 * first)} ({format_bytes(first)} per GPU); " in out
    assert f"{format_bytes(row['syncer_host_memory'])} of memory" in out
    lost_s = row["checkpoints"]["every"] * row["round_s"]
    assert f"an outage of all sites loses up to {format_duration(lost_s)}" in out


@pytest.mark.extended
def test_a_file_asks_and_options_replace(gossamer: Any, tmp_path: Path) -> None:
    file = tmp_path / "plan.toml"
    file.write_text(
        'parameters = "7B"\ntokens = "140B"\n[network]\nbandwidth = "1Gbit/s"\n'
        '[[sites]]\ngpus = "8xH100"\n[[sites]]\ngpus = "8xH100"\n'
    )
    arguments = ("--file", str(file), "--method", "diloco", "--json")
    content = gossamer("plan", *arguments, "--tokens", "280B").json
    assert (content["parameters"], content["tokens"]) == (7e9, 280e9)
    sweep = gossamer("plan", *arguments, "--sweep", "network.bandwidth=10Mbit/s,100Gbit/s")
    found = sweep.json["utilization"]["diloco"]
    assert found == sorted(found) and found[0] < 0.5 and found[-1] > 0.9


@pytest.mark.usefixtures("folder")
def test_a_recipe_is_planned_with_the_tensors_of_the_large_model(gossamer: Any) -> None:
    """The paper's subset is 43 % of its 1.5B model, and nearly all of the small one."""
    methods = ("GlobalM1", "GlobalM1LocalM2", "GlobalM1LocalM2-subset")
    options = [word for method in methods for word in ("--method", method)]
    changes = ("--set", "timing.parameters=1.5B", "--set", "train.workers=2")
    content = gossamer("plan", "time", "recipe.toml", *options, *changes, "--json").json
    rows = {row["label"]: row for row in content["rows"]}
    assert {row["parameters"] for row in rows.values()} == {1_500_000_000}
    mix1, full, subset = (rows[method]["bytes_sent"] for method in methods)
    assert (subset - mix1) / (full - mix1) == pytest.approx(0.43, abs=0.01)


@pytest.mark.extended
@pytest.mark.parametrize("jobs", [1, *scheduled(2)])
@pytest.mark.processes
def test_a_stopped_plan_goes_on_with_the_large_model(
    gossamer: Any, folder: Path, jobs: int
) -> None:
    options = ("--method", "GlobalM1LocalM2-subset", "--set", "timing.parameters=1.5B")
    planned = gossamer("plan", "time", "recipe.toml", *options, "--out", "p", "--json").json
    shutil.rmtree(folder / "p" / "GlobalM1LocalM2-subset")
    resumed = gossamer("compare", "--resume", "p", "--jobs", jobs, "--json").json
    assert resumed["rows"] == planned["rows"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (ASKED, "network is missing; give --link"),
        (
            ("plan", "--file", "missing.toml"),
            "--file: no file 'missing.toml'; give a TOML",
        ),
        ((*ASKED, "--link", "1Gbit/s", "--set", "trainable=8B"), "more than the model's 7B"),
        ((*ASKED, "--link", "1Gbit/s", "--lora=8", "--set", "trainable=1M"), "give one of them"),
        ((*ASKED, "--link", "1Gbit/s", "--set", "frozen_dtype=int4"), "nothing is frozen"),
        ((*ASKED, "--link", "100"), "a data rate expected, such as"),
        ((*ASKED, "--link", "1Gbit/s", "--site", "8xH10"), "did you mean 'H100'"),
        ((*ASKED, "--link", "1Gbit/s", "--set", "toknes=3"), "unknown setting 'toknes'"),
        (("plan", "--tokens", "1B", "rounds", "--samples", "1M", "--workers", "2"), "ignored"),
        ((*ASKED, "--link", "1Gbit/s", "--sweep", "inner_steps=1,2", "--svg", "x.png"), ".svg exp"),
        ((*ASKED, "--link", "1Gbit/s", "--method", "diloco", "--method", "dilco"), "did you mean"),
        ((*ASKED, "--link", "1Gbit/s", "--method", "diloco:outer_lr=1"), "give the name, 'diloco'"),
        (("probe", "--workers", "2", "--out", "links"), "a file that ends in .toml expected"),
        (("probe",), "give --workers N at the site that listens"),
        (("probe", "--join", "127.0.0.1:1"), "say which worker this site is"),
    ],
)
def test_mistakes_are_one_line(gossamer: Any, arguments: tuple[str, ...], message: str) -> None:
    outcome = gossamer(*arguments)
    assert outcome.code == 2 and message in outcome.error_line


def test_latencies_are_written_in_milliseconds(tmp_path: Path) -> None:
    seconds = [0.0051, 0.005432, 0.0004]
    latencies = [[0.0, *seconds[:2]], [seconds[2], 0.0, 0.0051], [0.0051, 0.0051, 0.0]]
    rates = [[1e8] * 3] * 3
    probe._write(MeasuredLinks(("a:1", "b:1", "c:1"), latencies, rates), tmp_path / "links.toml")
    links = tomllib.loads((tmp_path / "links.toml").read_text())["network"]["pairs"]
    assert {link["latency"] for link in links} == {"5.1ms", "5.43ms", "0.4ms"}


def test_a_plan_needs_no_inner_optimizer() -> None:
    """`plan time` left out the methods that make their own steps where a recipe names one."""
    recipe = load_recipe(Path("shakespeare"), UNTRAINED)
    assert recipe.train.optimizer == "adamw"
    dump_recipe(variant(recipe, "local_mixvr"))
    with pytest.raises(ConfigError, match=r"train\.optimizer: 'adamw' would be ignored"):
        dump_recipe(variant(load_recipe(Path("shakespeare")), "local_mixvr"))


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
def test_two_sites_measure_their_link(tmp_path: Path) -> None:
    def start(*arguments: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "gossamer", "probe", *arguments]
        return subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True)

    leader = start("--workers", "2")
    assert leader.stderr is not None
    line = leader.stderr.readline()
    assert "--join 127.0.0.1:" in line, line + leader.stderr.read()
    address = line.partition("--join ")[2].split()[0]
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        port = holder.getsockname()[1]
    own = ("--listen", f"127.0.0.1:{port}", "--advertise", f"localhost:{port}")
    follower = start("--join", address, "--index", "1", *own, "--out", "other.toml")
    words = [process.communicate(timeout=120)[1] for process in (leader, follower)]
    assert (leader.returncode, follower.returncode) == (0, 0), words
    assert f"worker 1 is here, at localhost:{port}" in words[0]
    tables = {
        "network": "links.toml",
        "train": {"workers": 2},
        "method": {"name": "diloco"},
    }
    network = build_recipe(tables, base=tmp_path).network
    assert {(pair.source, pair.destination) for pair in network.pairs} == {(0, 1), (1, 0)}
    assert all(pair.bandwidth and pair.bandwidth > 1e5 for pair in network.pairs)
    assert (tmp_path / "links.toml").read_text() == (tmp_path / "other.toml").read_text()
