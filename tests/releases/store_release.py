"""Stores tiny runs of a release: python store_release.py COMMIT [large]."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from itertools import product
from pathlib import Path
from typing import Any

from safetensors.numpy import load_file

HERE = Path(__file__).resolve().parent
ROUNDS = 3  # of the stored runs
MORE_ROUNDS = 5  # of those whose results are in expected.json
RECIPE = """
[task]
{task}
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
REGRESSION = 'name = "least_squares"\ndimension = 8'
CLASSIFIER = 'name = "released_task:Settings"'
MATRIX = 'name = "released_matrix:Settings"'
TABLE = 'name = "released_table:Settings"'
SLOW = "\n[timing]\nstep_time = '1s'\nparameters = 1_000_000_000\nranks = 8"
SLOW += "\n[network]\nbandwidth = '50Mbit/s'"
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
BY_TIME = 'name = "gasloc"\nlocal_steps = "by_time"'
LATER_RUNS = {  # since 0.3.0
    "train-gasloc-by-time": BY_TIME + UNEQUAL,
    "launch-gasloc-by-time": BY_TIME + REAL,
    "launch-js": 'name = "factored_gossip"\njs_threshold = 0.0' + REAL,
}
GOSSIP_INT8 = 'name = "factored_gossip"\nmix1 = "global"\ncodec = "int8"'
DECOUPLED_INT8 = 'name = "decoupled_diloco"\ncodec = "int8"\ncodec_down = "int8"'
PACED = '\nplay = true\n[timing]\nstep_time = "200ms"'  # leaves the syncer time to merge
CODED_RUNS = {  # since 0.4.0
    "train-gossip-int8": GOSSIP_INT8 + SAVED,
    "train-decoupled-int8": DECOUPLED_INT8 + SAVED,
    "train-gasloc-int8": 'name = "gasloc"\ncodec = "int8"' + SAVED,
    "train-diloco-int8": 'name = "diloco"\ncodec = "int8"' + SAVED,
    "launch-gossip-int8": GOSSIP_INT8 + REAL,
    "launch-decoupled-int8": DECOUPLED_INT8 + REAL + PACED,
}
DEFAULT = 'name = "recommended"'
KEPT_OUTER = "\nouter_learning_rate = 1.0\nouter_momentum = 0.0"  # as "auto" chose for `ROUNDS`
DEFAULT_RUNS = {  # since 0.5.0
    "train-default": DEFAULT + SAVED,
    "train-default-unequal": DEFAULT + UNEQUAL,
    "train-gossip-int8": GOSSIP_INT8 + SAVED,
    "train-gasloc-int8": CODED_RUNS["train-gasloc-int8"],
    "launch-gossip-int8": 'name = "gasloc"\ncodec = "int8"' + REAL,  # worker checkpoint 5
    "launch-default": DEFAULT + REAL + PACED,
}
# In 0.5.0 a model's size chose its learner. With these limits at 0 a tiny model gets the others.
LIMITS = {
    "launch-default-copied": ("trainer.py", "LARGE_MODEL_BYTES"),
    "launch-default-large": ("base.py", "LONG_VECTOR"),
}
OWN_RUNS = {"dc24eb6f": FIRST_RUNS, "b94ab781": {}, "4d306f81": LATER_RUNS, "6e1ad2e7": CODED_RUNS}
# No two such runs end alike.
TIMED = ("launch-decoupled", "launch-decoupled-int8", "launch-gasloc-by-time", "launch-default")
TEXTS = {  # a plain text gives token cache 2, and rows give 3
    "text.txt": "The quick brown fox jumps over the lazy dog. ",
    "text.jsonl": '{"prompt": "The fox", "completion": " jumps"}\n',
}
UNWANTED = shutil.ignore_patterns(
    "certs", "*.log", "log.txt", "*.lock", "*.html", ".owner", "*.folder"
)
RUN_ALL = """
import sys
from gossamer import cli
for name in sys.argv[1:]:
    assert cli.run([name.partition("-")[0], f"{name}.toml", "--out", name]) == 0, name
"""
FOR_A_CENTURY = """
import sys
from gossamer import cli
from gossamer.cluster.net import certs
certs.VALID_FOR *= 100
sys.exit(cli.run(sys.argv[1:]))
"""
PREPARE = ("-c", FOR_A_CENTURY, "prepare", "--out", "sites")
TOKENIZE = """
import sys
from gossamer.training.causal_settings import CausalLMSettings
from gossamer.training.settings import Training
CausalLMSettings(data=sys.argv[1]).build(Training(sequence_length=8)).tokens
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
        address = free_address()
        settings = f"--method diloco:inner_steps=2 --workers 1 --rounds {rounds} --listen {address}"
        store = ("--store", f"{out}/coordinator.sqlite")
        coordinator = self.start("-m", "gossamer", "coordinator", *settings.split(), *store)
        weights: list[list[float]] = json.loads(
            self.python(HERE / "released_loop.py", address, out)
        )
        coordinator.communicate()
        return weights


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return f"127.0.0.1:{free.getsockname()[1]}"


def recipe(rounds: int, more: str) -> str:
    task = CLASSIFIER if "js_threshold" in more or DEFAULT in more else REGRESSION
    return RECIPE.format(task=task, rounds=rounds, more=more)


def store_later_formats(release: Release, target: Path) -> None:
    """Store syncer checkpoint 2, worker checkpoint 3 and revocation list 1."""
    shutil.copy(HERE / "released_learner.py", release.work)
    settings = f"--method decoupled_diloco:inner_steps=4,syncers=2 --workers 1 --rounds {ROUNDS}"
    program = ("--", "python", "released_learner.py")
    release.python("-m", "gossamer", "launch", *settings.split(), "--out", "learner", *program)
    shutil.copytree(release.work / "learner", target / "learner", ignore=UNWANTED)
    started = target / "learner/program.json"
    started.write_text(started.read_text().replace(str(release.work), "."))
    for options in (("--workers", 2), ("--revoke", "worker-1")):
        release.python("-m", "gossamer", "certs", "--out", "certs", *options)
    shutil.copy(release.work / "certs/revoked.json", target)


def store_rolled_back_runs(release: Release, target: Path) -> None:
    """Store site file 1, worker checkpoint 4, and rollback list 1 in both of its places."""
    shutil.copy(HERE / "released_site.py", release.work)
    address = free_address()
    settings = f"--method diloco:inner_steps=2 --workers 1 --rounds {ROUNDS}"
    release.python(*PREPARE, *settings.split(), "--coordinator", address)
    start = ("-m", "gossamer", "start", "--out", "started")
    coordinator = release.start(*start, "sites/coordinator.json", "--listen", address)
    program = ("--", "python", "released_site.py")
    release.python(*start, "sites/site-0.json", "--listen", "127.0.0.1:0", *program)
    coordinator.communicate()
    release.python(*PREPARE, "--rounds", MORE_ROUNDS)
    shutil.copytree(release.work / "launch-gossip", release.work / "rollback")
    for run in ("started", "rollback"):
        release.python("-m", "gossamer", "rollback", run, "--to", ROUNDS - 1)
    for name in ("sites", "started", "rollback"):
        shutil.copytree(release.work / name, target / name, ignore=UNWANTED)


def steps_in(printed: str) -> list[Any]:
    """Return the number, the examples and the loss of each step of `released_prepared.py`."""
    return [json.loads(step) for step in re.findall(r"^step: (.*)$", printed, re.MULTILINE)]


def store_stopped_run(release: Release, target: Path) -> None:
    """Store a stopped run of a program, with its site files, best round and bucket."""
    shutil.copy(HERE / "released_prepared.py", release.work)
    settings = "--workers 2 --bucket file://bucket --set measure.every=1"
    release.python(*PREPARE, *settings.split(), "--coordinator", free_address())
    start = ("-m", "gossamer", "start", "--out", "stopped")
    coordinator = release.start(*start, "sites/coordinator.json")
    program = ("--", "python", "released_prepared.py", 0.4)
    sites = [release.start(*start, f"sites/site-{index}.json", *program) for index in range(2)]
    while not any(release.work.glob("stopped/worker-*/round-000001")):
        assert all(site.poll() is None for site in sites)
        time.sleep(0.1)
    release.python("-m", "gossamer", "stop", "sites/coordinator.json")
    steps = [steps_in(site.communicate()[0]) for site in sites]
    coordinator.communicate()
    (target / "steps.json").write_text(json.dumps(steps) + "\n")
    for name in ("sites", "stopped", "bucket"):
        shutil.copytree(release.work / name, target / name, ignore=UNWANTED)


def store_run_on_hosts(release: Release, target: Path) -> None:
    """Store a stopped run of `launch --hosts`: the launcher's folder, and the hosts' home."""
    home, code = release.work / "home", release.work / "project"
    home.mkdir()
    code.mkdir()
    shutil.copy(HERE / "released_prepared.py", code)
    launch = ["launch", "--hosts", "localhost,localhost", "--out", "../hosts"]
    program = ["--", "python", "released_prepared.py", "0.4"]
    command = [sys.executable, "-c", FOR_A_CENTURY, *launch, *program]
    environment = release.environment | {"HOME": str(home)}
    with subprocess.Popen(command, cwd=code, env=environment) as launcher:
        while not any(home.rglob("worker-*/round-000001")):
            assert launcher.poll() is None
            time.sleep(0.1)
        launcher.send_signal(signal.SIGINT)
    steps = [steps_in(log.read_text()) for log in sorted(home.rglob("site-*/console.log"))]
    (target / "host_steps.json").write_text(json.dumps(steps) + "\n")
    # A resume needs the certificates, and copies the code again.
    unwanted = shutil.ignore_patterns("*.log", "*.lock", "lock", "*.pid", "*.html", "code")
    for name in ("hosts", "home"):
        shutil.copytree(release.work / name, target / name, ignore=unwanted)
    record = target / "hosts/hosts.json"
    record.write_text(record.read_text().replace(str(code), "."))


def store_other_learners(release: Release, target: Path) -> None:
    """Store `launch-default` as each of `LIMITS` falls; the release's code stays changed."""
    for name, (module, limit) in LIMITS.items():
        with (release.work / "src/gossamer/cluster/process" / module).open("a") as code:
            code.write(f"{limit} = 0\n")
        release.run_all({name: recipe(ROUNDS, DEFAULT_RUNS["launch-default"])})
        shutil.copytree(release.work / name, target / name, ignore=UNWANTED)


def store_partial_merges(release: Release, target: Path) -> None:
    """Store a simulation and a real run with partial merges; the release's code stays changed."""
    shutil.copy(HERE / "released_matrix.py", release.work / "src")
    # A real model this small would stay dense. Tapes record the scale, so their replays have it.
    comm = release.work / "src/gossamer/comm"
    rules = next(path for path in comm.glob("*.py") if "\nclass Rules:" in path.read_text())
    rules.write_text(rules.read_text().replace("scale: float = 1.0", "scale: float = 1e6"))
    method = DEFAULT + "\nfragments = 1"
    template = RECIPE.replace("inner_steps = 4", "")  # a given interval has dense merges
    simulated = method + SAVED + SLOW
    release.run_all(
        {
            "train-partial": template.format(task=MATRIX, rounds=4, more=simulated),
            "launch-partial": template.format(task=MATRIX, rounds=2, more=method + REAL + PACED),
        }
    )
    for name in ("train-partial", "launch-partial"):
        run = shutil.copytree(release.work / name, target / "partial" / name, ignore=UNWANTED)
        for folder in filter(Path.is_dir, run.iterdir()):
            checkpoints = sorted([*folder.glob("round-*"), *folder.glob("merge-*")])
            for checkpoint in checkpoints[1:] if name == "train-partial" else checkpoints[:-1]:
                shutil.rmtree(checkpoint)


def store_large_runs(release: Release, target: Path) -> None:
    """Store a simulation and a real run of millions of parameters, with their last checkpoints."""
    shutil.copy(HERE / "released_table.py", release.work / "src")
    template = RECIPE.replace("inner_steps = 4", "inner_steps = 8").replace("0.02", "0.005")
    worlds = {"train-large": SAVED, "launch-large": REAL + PACED}
    release.run_all(
        {
            name: template.format(task=TABLE, rounds=ROUNDS, more=DEFAULT + world)
            for name, world in worlds.items()
        }
    )
    for name in worlds:
        run = shutil.copytree(release.work / name, release.work / "kept" / name, ignore=UNWANTED)
        for folder, kind in product(filter(Path.is_dir, run.iterdir()), ("round-*", "merge-*")):
            for checkpoint in sorted(folder.glob(kind))[:-1]:
                shutil.rmtree(checkpoint)
        with tarfile.open(target / f"{name}.tar.zst", "w:zst", level=15) as archive:
            archive.add(run, name)


def store_tokens(release: Release, target: Path, name: str) -> None:
    """Store one of `TEXTS` and its token cache."""
    for folder in (release.work, target):
        (folder / name).write_text(TEXTS[name] * 40)
    release.python("-c", TOKENIZE, name)
    shutil.copytree(release.work / "cache", target / "cache", ignore=UNWANTED)


def store(release: Release, target: Path) -> None:
    target.mkdir(parents=True)
    shutil.copy(HERE / "released_task.py", release.work / "src")
    expected = {"join": release.join(MORE_ROUNDS, "whole-join")}
    release.join(ROUNDS, "join")
    own = OWN_RUNS.get(target.name, DEFAULT_RUNS)
    if own is LATER_RUNS:
        store_later_formats(release, target)
    wanted = RUNS | own
    runs = {name: recipe(ROUNDS, more) for name, more in wanted.items()}
    repeatable = [name for name in wanted if name not in TIMED]
    for name in repeatable:
        more = wanted[name].replace(REAL, "").replace(DEFAULT, DEFAULT + KEPT_OUTER)
        runs[f"train-whole-{name}"] = recipe(MORE_ROUNDS, more)
    release.run_all(runs)
    for name in repeatable:
        whole = load_file(release.work / f"train-whole-{name}/workers.safetensors")
        expected[name] = whole["parameters"].tolist()
    (target / "expected.json").write_text(json.dumps(expected) + "\n")
    for name in ("join", *wanted):
        shutil.copytree(release.work / name, target / name, ignore=UNWANTED)
    if own is CODED_RUNS:
        store_rolled_back_runs(release, target)
    if own is DEFAULT_RUNS:
        store_stopped_run(release, target)
        if target.name == "b150a6f6":
            store_other_learners(release, target)
        if any(release.work.glob("src/**/launch_hosts.py")):
            store_run_on_hosts(release, target)
        if any(release.work.glob("src/**/partial_merge.py")):
            store_partial_merges(release, target)
    elif any(release.work.glob("src/**/token_files.py")):
        store_tokens(release, target, "text.jsonl" if own is CODED_RUNS else "text.txt")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        commit, *options = sys.argv[1:]
        write = store_large_runs if options == ["large"] else store
        write(Release(commit, Path(work)), HERE / "stored" / commit)
