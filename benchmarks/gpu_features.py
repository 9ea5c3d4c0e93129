"""Checks recipes, the four systems, FSDP2 and DeepSpeed on GPUs; `gpu.py` has the common case.

    python benchmarks/gpu_features.py                        # this machine's GPUs, about an hour
    python benchmarks/gpu_features.py --quick --device cpu   # only whether it runs
    python benchmarks/gpu_features.py copies --device toy    # on the suite's emulated device

Each part says what it expects and whether that holds; a part that cannot run here says why. The
exit status is 1 where something does not hold.

- losses: the recipe `shakespeare` gives the same losses on the device and on the CPU
- speed: tokens per second of inner steps in fp32 and bf16, compiled and not
- memory: what a simulation takes beside the plan that it prints before
- replicas: inner steps per second of one replica and of many on the device
- commands: each command that takes a recipe ends well with the device in it
- waiting: how often a loop waits for the device in a round, and a recipe in 20 steps
- systems: a Hugging Face Llama in a loop trains on each example once; with each system it
  gives the simulator's parameters, or accounts for all tokens; a worker that is killed returns
- site: the same for 2 or 4 GPUs with FSDP2 as one worker (with --device cpu, two processes)
- deepspeed: the same with ZeRO 1 to 3 in fp32, and with the default method and a kill in bf16
- copies: bytes between device and host in a round of the default and of the two papers' methods
  with fragments
- pause: `pause.py` on the device; with --torchft against torchft too
- host_memory: `join_costs.py` on the device
"""

import argparse
import importlib.util
import json
import math
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.core.files.run_files import worker_name
from gossamer.errors import ConfigError, RunFailed
from gossamer.methods import RECOMMENDED
from gossamer.sim.listener import NullListener
from gossamer.training.batches import moved
from gossamer.training.devices import find_device
from gossamer.training.engine import Engine

sys.path.append(str(Path(__file__).resolve().parent))  # even if this file is loaded by its path

import gpu_worker
from gpu_worker import Trial

LOSS_TOLERANCE = 2e-3  # relative, after some dozen steps in fp32
PARAMETER_TOLERANCE = 1e-5
CROSSED_AT_MOST = 2.5  # times the model's bytes
SLOWER_AT_MOST = 1.25  # a pause with a codec or a checkpoint, than it is expected to be
HOST_COPIES_AT_MOST = 4.8  # of what a process holds: with 4 ranks, 1.2 times the whole model
WAITS_AT_MOST = 2  # of a loop's thread in a round
JOINED_ROUNDS = 4
ROUNDS_WITH_A_KILL = 30
PROGRAM_AT_MOST_S = 3600
MEMORY_TOLERANCE = 0.3  # of the plan, which estimates activations

HERE = Path(__file__).resolve().parent
SYSTEMS = ("factored_gossip", "gasloc", "local_mixvr", "decoupled_diloco")
SETTINGS: dict[str, dict[str, Any]] = {
    **{method: {"inner_steps": 4} for method in (RECOMMENDED, "diloco", *SYSTEMS)},
    "streaming_diloco": {"inner_steps": 4, "fragments": 2, "fragmentation": "balanced"},
    # Learners that wait have each update at the end, so that the counts add up exactly.
    "decoupled_diloco": {"inner_steps": 4, "fragments": 2, "quorum": 2, "due_steps": 0},
}

RECIPE = """
[task]
name = "text"
model = "llama-pico"
eval_sequences = 2
probe_sequences = 1
[train]
workers = 2
rounds = 2
batch_size = 2
sequence_length = 16
device = "{device}"
[method]
name = "{method}"
inner_steps = {steps}
[measure]
every = 1
"""
# Command lines; those of one row run at the same time. Each needs only files of earlier rows.
COMMANDS = (
    ("train plain.toml --out trained",),
    ("sample trained --length 8",),
    ("sensitivity plain.toml --set method.name=GlobalM1 --set train.workers=4",),
    ("compare plain.toml --method diloco --method gasloc --out compared",),
    ("plan time plain.toml --method diloco --out planned",),
    ("launch plain.toml --out launched",),
    ("replay launched --out replayed",),
    (
        "coordinator merged.toml --listen {address}",
        "syncer merged.toml --join {address} --out started",
        "worker merged.toml --join {address} --index 0 --out started",
        "worker merged.toml --join {address} --index 1 --out started",
    ),
    ("replay started merged.toml",),
    ("prepare plain.toml --workers 1 --coordinator {address} --out prepared",),
    (
        "start prepared/coordinator.json --coordinator {address}",
        "start prepared/site-0.json plain.toml --coordinator {address}",
    ),
    ("reproduce gasloc/one-step --recipe plain.toml --results reproduced.jsonl",),
)
COMMAND_AT_MOST_S = 600


class NotRunError(Exception):
    """A part cannot run on this machine; says why."""


@dataclass(frozen=True)
class Bench:
    """What all parts share."""

    device: torch.device
    quick: bool
    torchft: str | None = None

    def task(self, **more: Any) -> gm.TextTask:
        sizes: dict[str, Any] = {"model": "llama-small", "batch_size": 16, "sequence_length": 256}
        if self.quick:
            sizes = {"model": "llama-nano", "batch_size": 2, "sequence_length": 16}
        return gm.TextTask(**{**sizes, "eval_sequences": 2, "probe_sequences": 1, **more})

    def training(self, **more: Any) -> gm.Training:
        return gm.Training(**{"device": str(self.device), "learning_rate": 1e-3, **more})

    def engine(self, task: gm.TextTask, steps: int, **training: Any) -> Engine:
        task.prepare(num_workers=1, seed=0, num_steps=steps)
        return Engine(task, self.training(**training), seed=0, total_steps=steps, real=True)

    def only_on_a_gpu(self, what: str) -> None:
        """Raise `NotRunError` elsewhere."""
        if self.device.type != "cuda":
            raise NotRunError(f"{what} can only be measured on a CUDA device, not on {self.device}")

    def wait(self) -> None:
        """Until the device has done all that it was asked for."""
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)


def losses(bench: Bench) -> dict[str, Any]:
    """The same recipe on the device and on the CPU."""
    curves = []
    for device in (str(bench.device), "cpu"):
        result = gm.simulate(
            method=gm.DiLoCo(inner_steps=2 if bench.quick else 10),
            task=bench.task(model="llama-nano" if bench.quick else "llama-tiny", batch_size=4),
            workers=2, rounds=3, training=bench.training(device=device),
            measure=gm.Measure(every=1),
        )  # fmt: skip
        curves.append([e["eval_loss"] for e in result.history if e["kind"] == "measure"])
    apart = max(abs(a - b) / b for a, b in zip(*curves, strict=True))
    return {"device": curves[0], "cpu": curves[1], "apart": apart, "holds": apart < LOSS_TOLERANCE}


def _steps_per_second(bench: Bench, engine: Engine, steps: int) -> float:
    _, (replica,) = engine.new_replicas(1)
    engine.train(replica, 3)  # warms up, and compiles
    bench.wait()
    began = time.perf_counter()
    engine.train(replica, steps)
    bench.wait()
    return steps / (time.perf_counter() - began)


def speed(bench: Bench) -> dict[str, Any]:
    """Tokens per second; bf16 must be faster than fp32."""
    found: dict[str, Any] = {}
    steps = 2 if bench.quick else 50
    for compiled in (False, True):
        for precision in ("fp32", "bf16"):
            name = f"{precision}{' compiled' if compiled else ''}"
            engine = bench.engine(bench.task(), 1000, precision=precision, compile=compiled)
            found[name] = round(_steps_per_second(bench, engine, steps) * engine.units_per_batch)
            del engine
        if bench.quick and bench.device.type == "cpu":
            found["compiled"] = "left out with --quick: compiling for the CPU takes a minute"
            break
    is_faster = found["bf16"] > found["fp32"]
    return {**found, "holds": is_faster or bench.device.type == "cpu"}


class _Plan(NullListener):
    message = "none: less than 1 GB"

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "memory":
            self.message = fields["message"]


def memory(bench: Bench) -> dict[str, Any]:
    """The peak of a simulation with eight replicas, beside what the parts of the plan sum to."""
    from gossamer.runtime.memory import activation_bytes, free_bytes, plan_memory

    bench.only_on_a_gpu("peak memory")
    method, task, training = gm.DiLoCo(inner_steps=2), bench.task(), bench.training()
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats(bench.device)
    held, plan = torch.cuda.memory_allocated(bench.device), _Plan()
    free = free_bytes(bench.device)
    gm.simulate(
        method=method, task=task, training=training, workers=8, rounds=2, listener=plan,
        measure=gm.Measure(every=0),
    )  # fmt: skip
    peak = torch.cuda.max_memory_allocated(bench.device) - held
    layout = bench.engine(task, 1).layout
    needs = plan_memory(
        layout, training, bench.device, method=method, num_replicas=8, free=free
    ).needs[0]
    planned = sum(needs.sure.values()) + needs.rough["temporaries"]
    planned += activation_bytes(task, training) or 0
    apart = abs(peak - planned) / planned
    return {
        "plan": plan.message, "planned_bytes": planned, "peak_bytes": peak,
        "holds": apart < MEMORY_TOLERANCE,
    }  # fmt: skip


def replicas(bench: Bench) -> dict[str, Any]:
    """Many replicas take turns on the device: as many steps per second as one alone, nearly."""
    found = {}
    for workers in (1, 4) if bench.quick else (1, 8, 64):
        began = time.perf_counter()
        steps = 2 if bench.quick else 20
        gm.simulate(
            method=gm.LocalSGD(inner_steps=steps), task=bench.task(model="llama-nano"),
            training=bench.training(), workers=workers, rounds=2, measure=gm.Measure(every=0),
        )  # fmt: skip
        found[workers] = round(2 * steps * workers / (time.perf_counter() - began), 1)
    return {"steps_per_second": found, "holds": max(found.values()) > 0.5 * found[1]}


@contextmanager
def _counted_waits(bench: Bench) -> Iterator[list[str]]:
    """Collect where this thread waits for the device."""
    waits: list[str] = []
    thread = threading.current_thread()

    def note(message: object, category: object, file: str, line: int, *_: object) -> None:
        if "synchroniz" in str(message) and threading.current_thread() is thread:
            waits.append(f"{file}:{line}")

    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.showwarning = note
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield waits
        finally:
            torch.cuda.set_sync_debug_mode("default")


def waiting(bench: Bench) -> dict[str, Any]:
    """A loop's round, and a call of `Engine.train`, wait for the device once or twice."""
    bench.only_on_a_gpu("waiting")
    engine = bench.engine(bench.task(), 100)
    _, (replica,) = engine.new_replicas(1)
    engine.train(replica, 2)
    with _counted_waits(bench) as of_recipe:
        engine.train(replica, 20)
    steps = _joined_steps(bench, inner_steps=30)
    list(islice(steps, 45))
    with _counted_waits(bench) as of_join:
        list(islice(steps, 30))
    list(steps)
    return {
        "recipe": len(of_recipe), "join": len(of_join), "where": sorted({*of_recipe, *of_join}),
        "holds": len(of_recipe) <= 3 and len(of_join) <= WAITS_AT_MOST,
    }  # fmt: skip


def _free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return f"127.0.0.1:{free.getsockname()[1]}"


def commands(bench: Bench) -> dict[str, Any]:
    """Each command that takes a recipe, as a user starts it."""
    if bench.device.type == "toy":
        raise NotRunError("tests/cli/test_commands_on_device.py runs them on this device")
    with tempfile.TemporaryDirectory(prefix="gossamer-") as folder:
        failed = run_commands(Path(folder), str(bench.device))
    return {"failed": failed, "holds": not failed}


def run_commands(folder: Path, device: str) -> dict[str, str]:
    """Run `COMMANDS` in a folder, and return the last output of those that fail."""
    recipes = {
        "plain.toml": RECIPE.format(device=device, method="diloco", steps=1),
        # Learners that did not wait might end so short a run before its first merge.
        "merged.toml": RECIPE.format(device=device, method="decoupled_diloco", steps=4).replace(
            "[method]", "[method]\nwaits = true"
        ),
    }
    for name, text in recipes.items():
        (folder / name).write_text(text, encoding="utf-8")
    failed: dict[str, str] = {}
    for row in COMMANDS:
        address = _free_address()
        failed |= _run_together([line.format(address=address) for line in row], folder)
    return failed


def _run_together(lines: list[str], folder: Path) -> dict[str, str]:
    """Run command lines until all have ended or one has failed, which the others may wait for."""
    with ExitStack() as stack:
        running = {}
        for line in lines:
            log = stack.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8"))
            command = [sys.executable, "-m", "gossamer", *line.split()]
            process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
            running[line] = process, log
        ends_s, expected = time.monotonic() + COMMAND_AT_MOST_S, 0
        while running:
            time.sleep(0.05)
            for line, (process, log) in list(running.items()):
                if line.startswith("reproduce") and not expected and _has_reproduced(folder):
                    process.send_signal(signal.SIGINT)  # all of its runs would take an hour
                    expected = 130
                if process.poll() == expected:
                    del running[line]
                elif process.returncode is not None or time.monotonic() > ends_s:
                    log.seek(0)
                    return {line: f"exit code {process.returncode}: {log.read()[-2000:]}"}
    return {}


def _has_reproduced(folder: Path) -> bool:
    results = folder / "reproduced.jsonl"
    return results.is_file() and results.stat().st_size > 0


@contextmanager
def coordinator(method: str, steps: int, flags: str) -> Iterator[str]:
    """Yield the address of a new run; the default method gets its syncer."""
    address = _free_address()
    lines = (
        f"coordinator --listen {address} --method {method}:inner_steps={steps} {flags}",
        f"syncer --join {address} --out run",
    )
    quiet: dict[str, Any] = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with tempfile.TemporaryDirectory(prefix="gossamer-") as folder, ExitStack() as stack:
        for line in lines if method == RECOMMENDED else lines[:1]:
            command = [sys.executable, "-m", "gossamer", *line.split()]
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=folder, **quiet)).kill)
        yield address


def _joined_steps(bench: Bench, *, inner_steps: int) -> Iterator[int]:
    """A loop of one's own in a run; yields the completed steps after each."""
    task, steps = bench.task(), JOINED_ROUNDS * inner_steps
    task.prepare(num_workers=1, seed=0, num_steps=steps)
    model = task.build().to(bench.device)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    with coordinator(RECOMMENDED, inner_steps, "--workers 1") as address:
        run = gm.join(address, model=model, optimizer=optimizer)
        loader = run.prepare(DataLoader(range(steps)))
        for _ in run.epochs(1):
            for number in loader:
                optimizer.zero_grad()
                loss = task.loss(model, moved(task.train_batch(0, int(number)), bench.device))
                loss.backward()
                optimizer.step()
                run.step(loss)
                yield run.steps_completed


def _launch(trial: Trial, folder: Path) -> Path:
    """Run a trial, and return its run's folder. Raises `RunFailed`."""
    settings = ",".join(f"{name}={value}" for name, value in trial.settings.items())
    command = [sys.executable, "-m", "gossamer", "launch", "--method", f"{trial.method}:{settings}"]
    command += ["--workers", str(gpu_worker.WORKERS)]
    command += [] if trial.prepares else ["--rounds", str(trial.rounds)]
    command += ["--out", "run", "--restarts", str(int(trial.kills))]
    command += ["--", sys.executable, gpu_worker.__file__, json.dumps(asdict(trial))]
    _output_of(command, folder)
    return folder / "run"


def _output_of(command: list[str], folder: Path | None = None) -> str:
    """Run a program, and return what it prints. Raises `RunFailed` with the end of that."""
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=folder, text=True, **pipes) as process:
        try:
            output, errors = process.communicate(timeout=PROGRAM_AT_MOST_S)
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGINT)  # it ends its own processes
            output, errors = process.communicate()
    if process.returncode:
        raise RunFailed(f"exit code {process.returncode}: {(output + errors)[-2000:]}")
    return str(output)


def _trial(bench: Bench, method: str, **more: Any) -> Trial:
    if importlib.util.find_spec("transformers") is None:
        raise NotRunError("the Llama needs `pip install transformers`")
    width = 32 if bench.quick else 256
    return Trial(method, SETTINGS[method], str(bench.device), **{"width": width, **more})


def _model_of(run: Path, worker: int) -> dict[str, torch.Tensor]:
    return load_file(run / worker_name(worker) / "model" / "model.safetensors")


def _has_one_model(run: Path) -> bool:
    one, other = (_model_of(run, worker) for worker in range(gpu_worker.WORKERS))
    # Each saves in its model's type, and only worker 1 may have bf16.
    return all(torch.equal(weight.to(other[n].dtype), other[n]) for n, weight in one.items())


def _merges(run: Path) -> int:
    (summary,) = run.glob("syncer-*/summary.json")
    records = json.loads(summary.read_bytes())["records"]
    return int(records["merged_learners"]["count"]) if "merged_tokens" in records else 0


def _apart_from_simulation(trial: Trial, run: Path) -> float:
    """Return the largest difference between the run's model and the simulator's."""
    training = gm.Training(
        device=trial.device,
        optimizer="sgd",
        learning_rate=gpu_worker.RATE,
        schedule="constant",
        weight_decay=0.0,
        clip_norm=0.0,
    )
    expected = gm.simulate(
        method=trial.build_method(),
        task=gpu_worker.Llama(trial.width),
        training=training,
        workers=gpu_worker.WORKERS,
        rounds=trial.rounds,
        measure=gm.Measure(every=0),
    ).averaged
    return max(float((own - expected[n]).abs().max()) for n, own in _model_of(run, 0).items())


def _unaccounted_tokens(trial: Trial, run: Path) -> int:
    """Return the tokens, counted for each fragment, that are not merged, discarded or pending."""
    summaries = [json.loads(path.read_bytes()) for path in run.glob("*/summary.json")]
    names = ("merged_tokens", "discarded_tokens", "pending_tokens")
    records = [s["records"][name] for s in summaries for name in names if name in s["records"]]
    steps = gpu_worker.WORKERS * trial.rounds * trial.settings["inner_steps"]
    trained = trial.settings["fragments"] * steps * math.prod(gpu_worker.BATCH)
    return round(trained - sum(record["count"] * record["mean"] for record in records))


def _result_of(trial: Trial) -> dict[str, Any]:
    """Run a trial without failures, and compare it with what it should give."""
    with tempfile.TemporaryDirectory(prefix="gossamer-") as folder:
        run = _launch(trial, Path(folder))
        if trial.prepares:
            trained = sorted(map(int, Path(folder, "trained").read_bytes().split()))
            is_once, merges = trained == list(range(trial.examples)), _merges(run)
            holds = is_once and merges > 0 and _has_one_model(run)
            return {"each_example_once": is_once, "merges": merges, "holds": holds}
        if trial.method == "decoupled_diloco":
            tokens = _unaccounted_tokens(trial, run)
            return {"unaccounted_tokens": tokens, "holds": tokens == 0}
        apart = _apart_from_simulation(trial, run)
        return {"apart": apart, "holds": apart <= PARAMETER_TOLERANCE}


def _return_of(trial: Trial) -> dict[str, Any]:
    """Run a trial in which a worker is killed; it must return, and end with the other's model."""
    with tempfile.TemporaryDirectory(prefix="gossamer-") as folder:
        run = _launch(replace(trial, kills=True, rounds=ROUNDS_WITH_A_KILL), Path(folder))
        is_back = Path(folder, "back").exists()
        return {"is_back": is_back, "holds": is_back and _has_one_model(run)}


def _all_of(results: dict[str, dict[str, Any]]) -> dict[str, Any]:
    return {**results, "holds": all(result["holds"] for result in results.values())}


def systems(bench: Bench) -> dict[str, Any]:
    """A Llama in a loop with each system: the simulator's result, and a killed worker returns."""
    methods = (RECOMMENDED, *SYSTEMS)
    results = {method: _result_of(_trial(bench, method)) for method in methods}
    for method in methods[:1] if bench.quick else methods:
        results[f"{method}, killed"] = _return_of(_trial(bench, method))
    return _all_of(results)


def _site_ranks(bench: Bench) -> int:
    gpus = torch.cuda.device_count() if bench.device.type == "cuda" else 2
    return 4 if gpus >= 4 else min(gpus, 2)


def site(bench: Bench) -> dict[str, Any]:
    """A site with FSDP2 beside a single process; killed, it returns with half as many ranks."""
    if bench.device.type not in ("cpu", "cuda"):
        raise NotRunError("tests/program/test_stream_order.py runs FSDP2 on this device")
    if (ranks := _site_ranks(bench)) < 2:
        raise NotRunError("a site needs two GPUs; this machine has one")
    methods = (RECOMMENDED, "diloco", *(() if bench.quick else (*SYSTEMS[:2], SYSTEMS[-1])))
    results = {method: _result_of(_trial(bench, method, ranks=ranks)) for method in methods}
    results[f"{RECOMMENDED}, killed"] = _return_of(_trial(bench, RECOMMENDED, ranks=ranks))
    return {"ranks": ranks, **_all_of(results)}


def deepspeed(bench: Bench) -> dict[str, Any]:
    """A site with ZeRO beside a single process; killed, it returns with half as many ranks."""
    if bench.device.type not in ("cpu", "cuda"):
        raise NotRunError(f"DeepSpeed does not know the device {bench.device}")
    if importlib.util.find_spec("deepspeed") is None:
        raise NotRunError("it needs `pip install deepspeed`")
    ranks, results = _site_ranks(bench), {}
    for stage in (3,) if bench.quick else (1, 2, 3):
        exact = _trial(bench, "diloco", ranks=ranks, stage=stage)
        usual = _trial(bench, RECOMMENDED, ranks=ranks, stage=stage, bf16=True)
        results[f"ZeRO-{stage}, diloco"] = _result_of(exact)
        results[f"ZeRO-{stage}, {RECOMMENDED}"] = _result_of(usual)
        results[f"ZeRO-{stage}, killed"] = _return_of(usual)
    return {"ranks": ranks, **_all_of(results)}


def copies(bench: Bench) -> dict[str, Any]:
    """The bytes between device and host in a round of two workers, in multiples of the model's."""
    if bench.device.type not in ("cuda", "toy"):
        raise NotRunError(f"copies to the host cannot be counted on {bench.device}")
    found = {}
    for method in (RECOMMENDED, "streaming_diloco", "decoupled_diloco"):
        with tempfile.TemporaryDirectory(prefix="gossamer-") as folder:
            _launch(_trial(bench, method, width=128, rounds=4, counts=True), Path(folder))
            found[method] = round(json.loads(Path(folder, "crossed.json").read_bytes()), 2)
    return {**found, "holds": all(0 < models <= CROSSED_AT_MOST for models in found.values())}


def _benchmark(bench: Bench, name: str, *arguments: str) -> dict[str, Any]:
    """Return the results of another benchmark, with its model on the device."""
    command = [sys.executable, str(HERE / name), *arguments, "--device", bench.device.type]
    command += ["--json", *(["--millions", "1", "--rounds", "4"] if bench.quick else [])]
    results: dict[str, Any] = json.loads(_output_of(command))
    return results


def pause(bench: Bench) -> dict[str, Any]:
    """The pause at a round's end: with codecs, with a checkpoint, and of gloo and torchft."""
    others = [] if bench.device.type == "toy" else ["gloo"]
    others += [] if bench.torchft is None else ["torchft", "--torchft", bench.torchft]
    once = ["--runs", "1", "--round-s", "0.1"] if bench.quick else []
    results = _benchmark(
        bench, "pause.py", "gossamer", "int8", "int4", "checkpoint", *others, *once
    )
    seconds = {system: result["pause_s"] for system, result in results.items()}
    plain_s, copy_s = seconds["gossamer"], results["checkpoint"]["copy_s"]
    expected = (
        plain_s < seconds.get("torchft", math.inf),
        max(seconds["int8"], seconds["int4"]) <= SLOWER_AT_MOST * plain_s,
        seconds["checkpoint"] <= SLOWER_AT_MOST * (plain_s + copy_s),
    )
    rounded = {system: round(value, 3) for system, value in seconds.items()}
    return {"seconds": rounded, "copy_s": round(copy_s, 3), "holds": bench.quick or all(expected)}


def host_memory(bench: Bench) -> dict[str, Any]:
    """The host memory that `gm.join` adds to a loop, in multiples of the parameters it holds."""
    peaks = _benchmark(bench, "join_costs.py")["above_copies"]
    most = {role: max(values) for role, values in peaks.items()}
    return {**most, "holds": bench.quick or most["steady"] <= HOST_COPIES_AT_MOST}


PARTS: dict[str, Callable[[Bench], dict[str, Any]]] = {
    part.__name__: part
    for part in (
        *(losses, speed, memory, replicas, commands, waiting),
        *(systems, site, deepspeed, copies, pause, host_memory),
    )
}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}")
    parser.add_argument("--device", default="cuda", help="cuda, cpu or toy")
    parser.add_argument("--torchft", metavar="PYTHON", help="an interpreter that has torchft")
    parser.add_argument("--quick", action="store_true", help="tiny sizes: only whether it runs")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"{min(unknown)!r} is no part; allowed: {', '.join(PARTS)}")
    if arguments.device == "toy":
        gpu_worker.use_test_device()
    try:
        bench = Bench(find_device(arguments.device), arguments.quick, arguments.torchft)
    except ConfigError as error:
        print(f"nothing was run: {error}")
        return 2
    name = torch.cuda.get_device_name(bench.device) if bench.device.type == "cuda" else bench.device
    print(f"{name}, torch {torch.__version__}")
    failed = False
    for part in arguments.parts or PARTS:
        try:
            found = PARTS[part](bench)
        except NotRunError as reason:
            print(f"{part}: not run: {reason}", flush=True)
            continue
        except (ConfigError, RunFailed, torch.OutOfMemoryError) as error:
            found = {"holds": False, "error": str(error)}
        failed |= not found["holds"]
        print(f"{part}: {json.dumps(found)}", flush=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
