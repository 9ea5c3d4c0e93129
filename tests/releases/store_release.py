"""Stores tiny runs and the public names of a release: python store_release.py COMMIT."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from safetensors.numpy import load_file

HERE = Path(__file__).resolve().parent
ROUNDS = 3  # of the stored runs
MORE_ROUNDS = 5  # of those whose results are in expected.json
RECIPE = """
[task]
name = "least_squares"
dimension = 8
[train]
workers = 2
rounds = {rounds}
batch_size = 256
learning_rate = 0.02
schedule = "constant"
[method]
inner_steps = 4
{more}
"""
SAVED = "\n[run]\ncheckpoint_every = 2"
REAL = '\n[run]\nworld = "cluster"'
RUNS = {
    "train-diloco": 'name = "diloco"\ncodec = "topk:0.5"\nouter_momentum = 0.3' + SAVED,
    "train-gasloc": 'name = "gasloc"' + SAVED,
    "train-decoupled": 'name = "decoupled_diloco"' + SAVED,
    "launch-gossip": 'name = "factored_gossip"' + REAL,
    "launch-decoupled": 'name = "decoupled_diloco"' + REAL,
}
UNEQUAL = SAVED + "\n[timing]\nspeeds = [1.0, 0.5]\n[network]\nbandwidth = '400B/s'"
FIRST_RUNS = {  # what only the first release's gasloc had
    "train-gasloc-b": 'name = "gasloc"\nform = "B"\nlocal_steps = "by_speed"' + UNEQUAL,
    "train-gasloc-by-time": 'name = "gasloc"\nlocal_steps = "by_time"' + UNEQUAL,
}
RUN_ALL = """
import sys
from gossamer import cli
for name in sys.argv[1:]:
    assert cli.run([name.partition("-")[0], f"{name}.toml", "--out", name]) == 0, name
"""
TOKENIZE = """
from gossamer.training.causal_settings import CausalLMSettings
from gossamer.training.settings import Training
CausalLMSettings(data="text.txt").build(Training(sequence_length=8)).tokens
"""


class Release:
    """The code of a commit, run with the installed dependencies in a temporary folder."""

    def __init__(self, commit: str, work: Path) -> None:
        archive = subprocess.check_output(["git", "archive", commit, "src"], cwd=HERE.parents[1])
        subprocess.run(["tar", "-x", "-C", work], input=archive, check=True)
        self.work = work
        folders = {"PYTHONPATH": str(work / "src"), "XDG_CACHE_HOME": str(work / "cache")}
        self.environment = os.environ | folders

    def start(self, *words: object) -> subprocess.Popen[str]:
        command = [sys.executable, *map(str, words)]
        return subprocess.Popen(
            command, cwd=self.work, env=self.environment, stdout=subprocess.PIPE, text=True
        )

    def python(self, *words: object) -> str:
        process = self.start(*words)
        output, _ = process.communicate()
        assert process.returncode == 0, words
        return output

    def run_all(self, runs: dict[str, str]) -> None:
        """Carry out recipes by the name of their folder, which begins with the command."""
        for name, recipe in runs.items():
            (self.work / f"{name}.toml").write_text(recipe)
        self.python("-c", RUN_ALL, *runs)

    def join(self, rounds: int, out: str) -> list[list[float]]:
        (self.work / out).mkdir()
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        settings = f"--method diloco:inner_steps=2 --workers 1 --rounds {rounds} --listen {address}"
        store = ("--store", f"{out}/coordinator.sqlite")
        coordinator = self.start("-m", "gossamer", "coordinator", *settings.split(), *store)
        weights: list[list[float]] = json.loads(
            self.python(HERE / "released_loop.py", address, out)
        )
        coordinator.communicate()
        return weights


def store(release: Release, target: Path) -> None:
    target.mkdir(parents=True)
    (target / "names.txt").write_text(release.python(HERE / "surface.py"))
    expected = {"join": release.join(MORE_ROUNDS, "whole-join")}
    release.join(ROUNDS, "join")
    wanted = RUNS | (FIRST_RUNS if target.name == "dc24eb6f" else {})
    runs = {name: RECIPE.format(rounds=ROUNDS, more=more) for name, more in wanted.items()}
    repeatable = [name for name in wanted if name != "launch-decoupled"]
    for name in repeatable:
        more = wanted[name].replace(REAL, "")
        runs[f"train-whole-{name}"] = RECIPE.format(rounds=MORE_ROUNDS, more=more)
    release.run_all(runs)
    for name in repeatable:
        whole = load_file(release.work / f"train-whole-{name}/workers.safetensors")
        expected[name] = whole["parameters"].tolist()
    (target / "expected.json").write_text(json.dumps(expected) + "\n")
    unwanted = shutil.ignore_patterns("certs", "*.log", "log.txt", "*.lock", "*.html", ".owner")
    for name in ("join", *wanted):
        shutil.copytree(release.work / name, target / name, ignore=unwanted)
    if (release.work / "src/gossamer/training/token_files.py").exists():
        for folder in (release.work, target):
            (folder / "text.txt").write_text("The quick brown fox jumps over the lazy dog. " * 40)
        release.python("-c", TOKENIZE)
        shutil.copytree(release.work / "cache", target / "cache", ignore=unwanted)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        store(Release(sys.argv[1], Path(work)), HERE / "stored" / sys.argv[1])
