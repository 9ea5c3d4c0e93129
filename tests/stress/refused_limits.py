"""Runs a command beyond each limit under a cap of 2 GB, and prints how it is refused.

    python tests/stress/refused_limits.py [NAME...]

Each has to end with exit code 2 and one line within 5 s, most of which PyTorch's import takes; so
use a quiet machine. tests/cli/test_limits.py runs the same commands in one process.
"""

import json
import resource
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from gossamer.core import checks

CAP_BYTES = 2 * 10**9
ALLOWED_S = 5.0

_DEEP = "[" * 3000 + "]" * 3000
_MANY = 10**12
_TEN = ",".join(map(str, range(1, 11)))
_AXES = " ".join(f"--sweep train.key{index}={_TEN}" for index in range(12))
_PLAN = "plan --site 8xH100 --site 8xA100 --link 1Gbit/s --tokens 140B --parameters"
_LOOPS = "--method diloco --rounds 2 --workers"
_LEARNERS = "train digits --set method.name=decoupled_diloco --set"
_POINTS = ",".join(map(str, range(1, checks.PLAN_POINTS_MAX + 2)))

# By name: the command, and the limit that its line has to state.
CASES: dict[str, tuple[str, int]] = {
    "workers": (f"train digits --set train.workers={_MANY}", checks.WORKERS_MAX),
    "swept-workers": (f"compare digits --sweep train.workers={_MANY},2", checks.WORKERS_MAX),
    "planned-workers": (f"plan time demo --set train.workers={_MANY}", checks.WORKERS_MAX),
    "joins": (f"{_LEARNERS} 'faults.joins=[{{start=\"1s\",count=9999}}]'", checks.WORKERS_MAX),
    "launch": ("launch cluster --workers 3001", checks.CLUSTER_WORKERS_MAX),
    "program": (f"launch {_LOOPS} 3001 -- true", checks.CLUSTER_WORKERS_MAX),
    "local": ("launch cluster --workers 513", checks.LOCAL_WORKERS_MAX),
    "local-program": (f"launch {_LOOPS} 513 -- true", checks.LOCAL_WORKERS_MAX),
    "coordinator": (f"coordinator {_LOOPS} 3001", checks.CLUSTER_WORKERS_MAX),
    "syncers": (
        "launch --method decoupled_diloco:syncers=65,fragments=100 --rounds 2 --workers 2 -- true",
        checks.SYNCERS_MAX,
    ),
    "certificates": (f"certs --out certs --workers {_MANY}", checks.CERTIFICATES_MAX),
    "syncer-certificates": (f"certs --out certs --workers 2 --syncers {_MANY}", checks.SYNCERS_MAX),
    "sites": (f"{_PLAN} 7B" + " --site 8xH100" * 300, checks.PLANNED_SITES_MAX),
    "graph": (f"topology complete --workers {_MANY}", checks.GRAPH_WORKERS_MAX),
    "learners": (f"plan goodput --learners {_MANY}", checks.WORKERS_MAX),
    "learner-steps": (f"plan goodput --learner-steps {_MANY}", checks.GOODPUT_STEPS_MAX),
    "chips": ("plan goodput --chips 1e300 --jobs 1", checks.FAULTS_PER_HOUR_MAX),
    "sweeps": (f"compare digits {_AXES}", checks.RUNS_MAX),
    "seeds": (f"compare digits --seeds {_MANY}", checks.RUNS_MAX),
    "tries": (f"compare digits --tune train.beta1=0.1..0.9 --tries {_MANY}", checks.RUNS_MAX),
    "jobs": (f"compare digits --seeds 2 --jobs {_MANY}", checks.JOBS_MAX),
    "plan-sweep": (f"{_PLAN} 7B --sweep inner_steps={_POINTS}", checks.PLAN_POINTS_MAX),
    "batch": (f"train demo --set train.batch_size={_MANY}", checks.BATCH_SIZE_MAX),
    "samples": (f"train demo --set measure.samples={_MANY}", checks.SAMPLES_MAX),
    "length": (f"sample run --length {_MANY}", checks.SAMPLE_LENGTH_MAX),
    "layers": ("train llama --set task.model=layers.json", checks.LAYERS_MAX),
    "record": ("train llama --set task.data=long.jsonl", checks.RECORD_MAX),
    "number": (f"train digits --set train.rounds={10**30}", 64),
    "nested-lists": ("train lists.toml", checks.NESTING_MAX),
    "nested-keys": ("train keys.toml", checks.NESTING_MAX),
    "nested-json": (f"{_PLAN} config.json", checks.NESTING_MAX),
    "nested-value": (f"train digits --set seed={_DEEP}", checks.NESTING_MAX),
    "nested-key": ("train digits --set " + "a." * 3000 + "a=1", checks.NESTING_MAX),
    "nested-variant": (f"compare digits --method diloco:codec={_DEEP}", checks.NESTING_MAX),
    "large-recipe": ("train large.toml", checks.FILE_BYTES_MAX >> 20),
    "large-edges": ("topology edges --edges large.toml", checks.FILE_BYTES_MAX >> 20),
    "large-json": (f"{_PLAN} large.json", checks.JSON_BYTES_MAX >> 20),
}


_TEXTS: dict[str, Callable[[], str]] = {
    "lists.toml": lambda: f"seed = {_DEEP}",
    "keys.toml": lambda: "a." * 100_000 + "a = 1",
    "config.json": lambda: '{"a":' * 100_000 + "1" + "}" * 100_000,
    "layers.json": lambda: json.dumps({"model_type": "gpt2", "n_layer": _MANY}),
    "long.jsonl": lambda: '{"text": "' + "word " * (checks.RECORD_MAX // 5 + 1) + '"}\n',
}


def write_inputs(folder: Path, command: str) -> None:
    """Write the files that a command names; the large ones are holes, which take no room."""
    for name, text in _TEXTS.items():
        if name in command:
            (folder / name).write_text(text())
    for name in ("large.toml", "large.json"):
        with (folder / name).open("wb") as file:
            file.truncate(4 << 30)


def _cap_memory() -> None:
    resource.setrlimit(resource.RLIMIT_AS, (CAP_BYTES, CAP_BYTES))


def _is_refused(name: str, folder: str) -> bool:
    """Run one case, print its row, and return whether it was refused as it should be."""
    words = [sys.executable, "-m", "gossamer", *shlex.split(CASES[name][0])]
    write_inputs(Path(folder), CASES[name][0])
    began_s = time.monotonic()
    try:
        done = subprocess.run(
            words, cwd=folder, capture_output=True, timeout=60, preexec_fn=_cap_memory, check=False
        )
    except subprocess.TimeoutExpired:
        print(f"{name:20} no end within 60 s")
        return False
    took_s = time.monotonic() - began_s
    lines = (done.stdout + done.stderr).decode().splitlines()
    last = "".join(lines[-1:])[:110]
    print(f"{name:20} {done.returncode:4} {len(lines):5} {took_s:7.1f}  {last}", flush=True)
    return done.returncode == 2 and len(lines) == 1 and took_s <= ALLOWED_S


def main() -> None:
    """Run the cases that are named, or all."""
    print(f"{'limit':20} exit lines seconds")
    with tempfile.TemporaryDirectory() as folder:
        failed = [name for name in sys.argv[1:] or CASES if not _is_refused(name, folder)]
    if failed:
        sys.exit(f"not refused in one line, with exit code 2, within 5 s: {', '.join(failed)}")
    print("all refused")


if __name__ == "__main__":
    main()
