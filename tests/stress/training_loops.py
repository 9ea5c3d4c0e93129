"""The examples `llama_*.py`, two workers each: one is killed and comes back; loss and text.

    python tests/stress/training_loops.py run --out training_loops.jsonl
    python tests/stress/training_loops.py show training_loops.jsonl

The plain loop runs undisturbed with three seeds too, for the spread. A run takes three minutes.
"""

import argparse
import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]
ROUNDS, INNER_STEPS = 30, 20  # a killed worker misses about four rounds
WAYS = ("loop", "trainer", "accelerate", "fabric")
SEEDS = (0, 1, 2)
KILLED_AFTER = 2  # rounds
PATIENCE_S = 900.0

# An example is the same program as from the command line, with a seed.
SEEDED = """
import runpy, sys, torch
from pathlib import Path
torch.set_num_threads(1)  # two workers share the machine
torch.manual_seed(int(sys.argv[1]))
sys.argv = sys.argv[2:]
sys.path.insert(0, str(Path(sys.argv[0]).parent))
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def start_coordinator(folder: Path) -> tuple[subprocess.Popen[str], str]:
    """Start one at a free port; its address."""
    method = f"diloco:inner_steps={INNER_STEPS}"
    command = [sys.executable, "-m", "gossamer", "coordinator", "--method", method]
    options = ["--workers", "2", "--rounds", str(ROUNDS), "--store", str(folder / "run.sqlite")]
    options += ["--listen", "127.0.0.1:0"]
    process = subprocess.Popen([*command, *options], stderr=subprocess.PIPE, text=True)
    assert process.stderr is not None
    line = process.stderr.readline()
    return process, line.removeprefix("coordinator at ").strip()


def start_worker(way: str, seed: int, address: str, folder: Path) -> subprocess.Popen[str]:
    example = str(ROOT / "examples" / f"llama_{way}.py")
    return subprocess.Popen(
        [sys.executable, "-c", SEEDED, str(seed), example, address, str(folder)],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )


def run_one(way: str, seed: int, *, is_killed: bool) -> dict[str, object]:
    """Train with two workers; their held-out loss, and some text."""
    with tempfile.TemporaryDirectory() as name:
        folder, began_s = Path(name), time.monotonic()
        coordinator, address = start_coordinator(folder)
        workers = [start_worker(way, seed, address, folder / "out") for _ in range(2)]
        if is_killed:
            while not (folder / f"out/worker-000/round-{KILLED_AFTER:06d}").exists():
                assert workers[0].poll() is None and time.monotonic() - began_s < PATIENCE_S
                time.sleep(0.1)
            workers[1].kill()
            workers[1].wait()
            workers[1] = start_worker(way, seed, address, folder / "out")
        told = [worker.communicate(timeout=PATIENCE_S)[0] for worker in workers]
        assert [worker.returncode for worker in workers] == [0, 0]
        coordinator.wait(PATIENCE_S)
        losses = [float(re.findall(r"held-out loss (\S+)", text)[-1]) for text in told]
        write = [sys.executable, str(ROOT / "examples/llama_write.py"), str(folder / "out"), "ROM"]
        text = subprocess.run(write, capture_output=True, text=True, check=True).stdout
        ends = [json.loads(f.read_text()) for f in sorted(folder.glob("out/*/summary.json"))]
        took_s = round(time.monotonic() - began_s, 1)
    return {
        "way": way, "seed": seed, "killed": is_killed, "losses": losses, "text": text,
        "took_s": took_s, "digests": [end["digest"] for end in ends],
    }  # fmt: skip


def run(out: Path, runs: int) -> None:
    """Do what is not in the file yet, so many runs at most."""
    plan = [("loop", seed, False) for seed in SEEDS]
    plan += [(way, seed, True) for seed in SEEDS for way in WAYS]
    rows = [json.loads(line) for line in out.read_text().splitlines()] if out.is_file() else []
    done = {(row["way"], row["seed"], row["killed"]) for row in rows}
    for way, seed, is_killed in [case for case in plan if case not in done][:runs]:
        row = run_one(way, seed, is_killed=is_killed)
        with out.open("a") as file:
            file.write(json.dumps(row) + "\n")
        print(row, flush=True)


def show(file: Path) -> None:
    """Print the losses, and the spread over seeds."""
    rows = [json.loads(line) for line in file.read_text().splitlines()]
    whole = [row["losses"][0] for row in rows if not row["killed"]]
    print(f"undisturbed loop: {statistics.mean(whole):.4f}, from {min(whole)} to {max(whole)}")
    for row in rows:
        if row["killed"]:
            text = f"{row['took_s']:.0f} s  {row['text']!r}"
            print(f"{row['way']:<12} {row['seed']} {row['losses']}  {text}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    work = commands.add_parser("run")
    work.add_argument("--out", type=Path, required=True)
    work.add_argument("--runs", type=int, default=100, help="so many at most")
    commands.add_parser("show").add_argument("file", type=Path)
    given = parser.parse_args()
    if given.command == "run":
        run(given.out, given.runs)
    else:
        show(given.file)
