"""A Hugging Face Llama in a user's loop with each of the four systems; one worker is killed.

    python tests/stress/four_systems.py

`gossamer launch` starts three programs with `gm.join`. Worker 1 kills itself with SIGKILL in its
third round, and is started again. The others pause in their loops until it is back, as the run
would otherwise end without it.

Synchronous methods: the model that each program saves is compared with the mean of the workers of a
simulation, in which Gossamer's own engine trains the same weights on the same batches. There worker
1 crashes in the same round, and its time away is chosen so that it returns in the same round as the
real one. The distance to a simulation without a crash shows that the comparison can fail.

`decoupled_diloco`: for each fragment, the tokens that the programs have counted in their own loops
are merged, discarded, pending at the end, or lost with the killed process. A killed process records
nothing, so its lost tokens are read from the checkpoint that it has written just before.

The exit status is 1 if a difference exceeds 1e-5, or a token is not accounted for.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import Tensor, nn
from transformers import LlamaConfig, LlamaForCausalLM

import gossamer as gm
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.errors import CheckpointError
from gossamer.program.run import Run
from gossamer.sim.listener import NullListener
from gossamer.sim.simulate import SimulationResult
from gossamer.tasks.causal_lm import CausalLMTask
from gossamer.tasks.data.tokenizer import shipped_tokenizer

WORKERS = 3
ROUNDS = 12
STEPS = 8  # of a round
FRAGMENTS = 4
KILLED = 1
KILL_ROUND = 2
RETURN_ROUND = 4  # in which the others wait for the new process
TOLERANCE = 1e-5
PATIENCE_S = 600.0

METHODS: dict[str, dict[str, int]] = {
    "factored_gossip": {},
    "gasloc": {},
    "local_mixvr": {},
    "decoupled_diloco": {"fragments": FRAGMENTS, "syncers": 2},
}


def method_of(name: str) -> gm.Method:
    return gm.build_method(name, {"inner_steps": STEPS, **METHODS[name]})


def learning_rate_of(method: gm.Method) -> float:
    return 0.05 if method.makes_own_steps else 2e-3


def task_of(model: Path) -> CausalLMTask:
    return CausalLMTask(model=model, batch_size=2, sequence_length=32, eval_sequences=2)


# ------------------------------------------------------------------------------- the user's program


def wait_until(is_so: Callable[[], object]) -> None:
    until_s = time.monotonic() + PATIENCE_S
    while not is_so():
        assert time.monotonic() < until_s
        time.sleep(0.02)


def backward(model: nn.Module, batch: Tensor) -> Tensor:
    model.zero_grad()
    logits = model(input_ids=batch[:, :-1]).logits
    loss = F.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
    loss.backward()
    return loss


class Director:
    """Kills one worker's rank 0, and paces the others; they communicate by files."""

    def __init__(self, method: gm.Method) -> None:
        self.method = method
        self.tokens = 0  # that this process has trained on
        self.boundary: dict[str, Any] = {}  # the newest such event
        self.has_seen_loss = False

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        """Note rounds, the loss of the worker, and its return."""
        self.has_seen_loss |= kind == "lost"
        if kind == "boundary":
            self.boundary = fields
        if kind == "joined":
            Path("joined.json").write_text(json.dumps(fields))

    def before_join(self, worker: int) -> None:
        """In the new process, note what the syncers have merged of its predecessor's work."""
        if worker == KILLED and Path("killed.json").exists():
            merges = last_merges(Path("run")) if self.method.num_syncers else None
            Path("back.json").write_text(json.dumps(merges))

    def before_step(self, run: Run) -> None:
        """Kill this process or let it wait, if this step is the one for that."""
        # Decoupled: right after a checkpoint. Else in the middle of a round, as in the simulation.
        offset = 0 if self.method.num_syncers else STEPS // 2
        step = run.steps_completed - offset
        with run.busy("waiting for the killed worker", at_most=PATIENCE_S):
            if step == KILL_ROUND * STEPS and not Path("killed.json").exists():
                Path(f"arrived-{run.worker}").touch()
                if run.worker == KILLED:
                    self._die()
                wait_until(lambda: self.has_seen_loss)
            if step >= RETURN_ROUND * STEPS and not Path("joined.json").exists():
                wait_until(Path("back.json").exists)
                time.sleep(0.25)

    def _die(self) -> None:
        wait_until(lambda: len(list(Path().glob("arrived-*"))) == WORKERS)
        wait_until(lambda: self.boundary.get("round") == KILL_ROUND)
        time.sleep(2.0)  # for an average that runs in the background
        life = self.life(Path("run"), KILLED, self.boundary["records"], KILL_ROUND)
        Path("killed.json").write_text(json.dumps(life))
        os.kill(os.getpid(), signal.SIGKILL)

    def life(
        self, run: Path, worker: int, records: dict[str, Any], round_index: int
    ) -> dict[str, Any]:
        """Return this process's counts of tokens, as of its checkpoint of a round."""
        if not self.method.num_syncers:
            return {}
        saved = load_file(run / f"worker-{worker:03d}/round-{round_index:06d}/worker.safetensors")
        return {
            "trained": self.tokens,
            "discarded": total(records, "discarded_tokens"),
            "pending": total(records, "pending_tokens"),
            "unmerged": int(saved["state.tokens"].sum()),
            "versions": saved["state.versions"].tolist(),
        }


def program(name: str, start: Path) -> None:
    """Train as one worker, with PyTorch's optimizer and a plain loop."""
    torch.set_num_threads(1)
    method, task = method_of(name), task_of(start)
    task.prepare(num_workers=WORKERS, seed=0, num_steps=ROUNDS * STEPS)  # only for its batches
    model = LlamaForCausalLM.from_pretrained(start).train()
    groups = [
        {"params": [p for p in model.parameters() if p.ndim > 1], "weight_decay": 0.1},
        {"params": [p for p in model.parameters() if p.ndim <= 1], "weight_decay": 0.0},
    ]
    optimizer = (
        torch.optim.SGD(model.parameters(), lr=learning_rate_of(method))
        if method.makes_own_steps
        else torch.optim.AdamW(groups, lr=learning_rate_of(method), betas=(0.9, 0.95), fused=True)
    )
    director = Director(method)
    run = gm.join(method=method, model=model, optimizer=optimizer, events=director.on_event)
    director.before_join(run.worker)
    with run:
        while not run.over:
            director.before_step(run)
            batch = task.train_batch(run.worker, run.steps_completed)
            tokens = batch[:, 1:].numel()
            director.tokens += tokens
            if method.makes_own_steps:
                run.step(partial(backward, model, batch), num_samples=tokens)
                continue
            loss = backward(model, batch)
            optimizer.step()
            run.step(loss, num_samples=tokens)
    life = director.life(Path("run"), run.worker, run.summary["records"], ROUNDS)
    Path(f"finished-{run.worker}.json").write_text(json.dumps(life))


# --------------------------------------------------------------------------------------- the checks


def read(file: Path) -> Any:
    return json.loads(file.read_text())


def total(records: dict[str, Any], name: str) -> int:
    cell = records.get(name, {"count": 0, "mean": 0.0})
    return round(float(cell["count"] * cell["mean"]))


def last_merges(run: Path) -> dict[str, list[list[int]]]:
    """Return version and tokens [fragments, workers] of the last merge that a worker was in."""
    names = ("merged_in", "merged_tokens")
    found = []
    for folder in run.glob("syncer-*"):
        while True:
            newest = max(path for path in folder.glob("merge-*") if path.name[6:].isdigit())
            try:
                stored = StoredTensors(newest / "syncer.safetensors")
                found.append(torch.stack([stored[name] for name in names]))
                break
            except CheckpointError:  # a running syncer has replaced it
                continue
    return dict(zip(names, torch.stack(found).sum(dim=0).tolist(), strict=True))


def unheard(life: dict[str, Any], worker: int, merges: dict[str, list[list[int]]]) -> int:
    """Return the merged tokens that a process still counted as its own when it ended."""
    rows = zip(life["versions"], merges["merged_in"], merges["merged_tokens"], strict=True)
    return sum(tokens[worker] for version, merged, tokens in rows if merged[worker] > version)


def check_tokens(folder: Path) -> tuple[bool, str]:
    killed = read(folder / "killed.json")
    finished = [read(folder / f"finished-{worker}.json") for worker in range(WORKERS)]
    merges = last_merges(folder / "run")
    summaries = map(read, folder.glob("run/syncer-*/summary.json"))
    counts = {
        "merged": sum(total(summary["records"], "merged_tokens") for summary in summaries),
        "discarded": sum(life["discarded"] for life in (killed, *finished)),
        "pending": sum(
            life["pending"] - unheard(life, worker, merges) for worker, life in enumerate(finished)
        ),
        "lost": killed["unmerged"] - unheard(killed, KILLED, read(folder / "back.json")),
    }
    trained = sum(life["trained"] for life in (killed, *finished))
    terms = " + ".join(f"{count} {name}" for name, count in counts.items())
    line = f"{terms} = {sum(counts.values())}; trained {trained} x {FRAGMENTS} fragments"
    return sum(counts.values()) == trained * FRAGMENTS, f"{line} = {trained * FRAGMENTS}"


def simulate(name: str, start: Path, crashes: list[dict[str, float]]) -> SimulationResult:
    method = method_of(name)
    return gm.simulate(
        method=method,
        task=task_of(start),
        workers=WORKERS,
        rounds=ROUNDS,
        training=gm.Training(
            learning_rate=learning_rate_of(method), schedule="constant", clip_norm=0.0
        ),
        timing=gm.Timing(step_time=1.0),
        faults=gm.Faults(crashes=crashes),
        listener=NullListener(),
    )


def distance(one: dict[str, Tensor], other: dict[str, Tensor]) -> float:
    return max(float((one[name] - other[name]).abs().max()) for name in one)


def check_parameters(name: str, folder: Path, start: Path) -> tuple[bool, str]:
    joined = read(folder / "joined.json")
    whole = simulate(name, start, [])
    ends_s = [event["time_s"] for event in whole.history if event["kind"] == "round"]
    round_s = ends_s[KILL_ROUND] - ends_s[KILL_ROUND - 1]
    crash = {"worker": KILLED, "start": ends_s[KILL_ROUND] - round_s / 2}
    for rounds_away in range(1, joined["round"]):
        simulated = simulate(name, start, [{**crash, "return_after": rounds_away * round_s}])
        returns = [(e["round"], e["donor"]) for e in simulated.history if e["kind"] == "joined"]
        if returns == [(joined["round"], joined["donor"])]:
            break
    else:
        return False, f"in no simulation does it return in that round from {joined['donor']}"
    saved = [load_file(file) for file in folder.glob("run/worker-*/model/model.safetensors")]
    largest = max(distance(model, simulated.averaged) for model in saved)
    undisturbed = distance(saved[0], whole.averaged)
    moved = distance(saved[0], load_file(start / "model.safetensors"))
    return len(saved) == WORKERS and largest <= TOLERANCE < undisturbed, (
        f"largest difference {largest:.1e} (to the simulation without a crash {undisturbed:.1e}, "
        f"to the first weights {moved:.1e})"
    )


def launch(name: str, folder: Path, start: Path) -> None:
    settings = {"inner_steps": STEPS, **METHODS[name]}
    method = f"{name}:" + ",".join(f"{key}={value}" for key, value in settings.items())
    command = [sys.executable, "-m", "gossamer", "launch", "--method", method, "--out", "run"]
    command += ["--workers", str(WORKERS), "--rounds", str(ROUNDS), "--restarts", "1"]
    command += ["--", sys.executable, str(Path(__file__).resolve()), "--program", name, str(start)]
    folder.mkdir()
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if ended.returncode:
        raise SystemExit(f"{ended.stderr}\n{name}: the run has ended with {ended.returncode}")


def write_start(folder: Path) -> None:
    config = LlamaConfig(
        vocab_size=2048,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(folder)
    (folder / "tokenizer.json").write_bytes(shipped_tokenizer().read_bytes())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--program", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.program:
        program(arguments.program[0], Path(arguments.program[1]))
        return
    torch.set_num_threads(1)
    holds = []
    with tempfile.TemporaryDirectory() as temporary:
        start = Path(temporary) / "start"
        write_start(start)
        for name in arguments.methods:
            folder = Path(temporary) / name
            launch(name, folder, start)
            is_right, line = (
                check_tokens(folder)
                if method_of(name).num_syncers
                else check_parameters(name, folder, start)
            )
            back = f"killed in round {KILL_ROUND}, back in {read(folder / 'joined.json')['round']}"
            print(f"{'ok' if is_right else 'FAILED'} {name}: {back}; {line}", flush=True)
            holds.append(is_right)
    sys.exit(0 if all(holds) else 1)


if __name__ == "__main__":
    main()
