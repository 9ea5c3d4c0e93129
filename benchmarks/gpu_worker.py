"""A site that `gpu_features.py` launches: a Hugging Face Llama in a loop.

A worker that shards its model, with FSDP2 or DeepSpeed, starts itself again under torchrun.
"""

import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader
from zero_engine import zero_engine

import gossamer as gm
from gossamer.core.seeding import torch_stream
from gossamer.methods import RECOMMENDED, Method, build_method

WORKERS = 2
RATE = 0.05
BATCH = (4, 16)  # sequences, and tokens in each
VOCABULARY = 256
KILLED = 1  # the worker
KILLED_IN_ROUND = 2
PACE_S = 0.05  # or a learner with so small a model might end before its first merge
SLOW_STEP_S = 2.0  # of the other worker, until the killed one is back


@dataclass(frozen=True)
class Trial:
    """One launch.

    Args:
        ranks: of worker 1; after it was killed it has half as many. Worker 0 is one process.
        stage: worker 1 has this stage of ZeRO in place of FSDP2.
        bf16: its DeepSpeed engine trains in bf16.
        kills: worker 1 kills itself once.
        counts: worker 0 writes the bytes between device and host in a round to `crossed.json`.
    """

    method: str
    settings: dict[str, Any] = field(default_factory=dict)
    device: str = "cpu"
    width: int = 32
    rounds: int = 3
    ranks: int = 1
    stage: int | None = None
    bf16: bool = False
    kills: bool = False
    counts: bool = False

    @property
    def prepares(self) -> bool:
        """Whether it uses `run.prepare`; the others read the simulator's batches."""
        return self.method == RECOMMENDED

    @property
    def examples(self) -> int:
        """The sequences that all workers train on."""
        return int(WORKERS * self.rounds * self.settings["inner_steps"] * BATCH[0])

    def build_method(self) -> Method:
        """Return the run's method."""
        return build_method(self.method, self.settings)


@dataclass(frozen=True)
class Llama:
    """The task, on random tokens; the simulator trains it too."""

    width: int

    def build(self) -> nn.Module:
        from transformers import LlamaConfig, LlamaForCausalLM

        config = LlamaConfig(
            vocab_size=VOCABULARY,
            hidden_size=self.width,
            intermediate_size=2 * self.width,
            num_hidden_layers=2,
            num_attention_heads=2,
        )
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)
            return LlamaForCausalLM(config)

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.randint(VOCABULARY, BATCH, generator=torch_stream(0, worker, step))

    def eval_batches(self) -> Iterable[Tensor]:
        return [self.train_batch(WORKERS, 0)]

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        loss: Tensor = model(input_ids=batch, labels=batch).loss
        return loss


def use_test_device() -> None:
    """Make the suite's emulated device, "toy", known to PyTorch."""
    sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
    import toy_device

    toy_device.register()


@contextmanager
def crossings(device: torch.device) -> Iterator[list[int]]:
    """Collect the bytes of each copy between a device and host memory, in all threads."""
    sizes: list[int] = []
    if device.type == "toy":
        import toy_device

        toy_device.crossings.clear()
        yield sizes
        sizes += toy_device.crossings
        return
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profile:
        yield sizes
    with tempfile.TemporaryDirectory() as folder:
        trace = Path(folder, "trace.json")
        profile.export_chrome_trace(str(trace))
        events = json.loads(trace.read_bytes())["traceEvents"]
    copies = [event for event in events if event.get("cat") == "gpu_memcpy"]
    sizes += [e["args"]["bytes"] for e in copies if "HtoD" in e["name"] or "DtoH" in e["name"]]


def kill_or_wait(run: gm.Run, rank: int) -> None:
    """Kill one worker once; the other one is slow until that is back, so that the run lasts."""
    killed, back = Path("killed"), Path("back")
    if run.worker != KILLED:
        time.sleep(SLOW_STEP_S if killed.exists() and not back.exists() else 0.1)
    elif rank == 0 and killed.exists():
        back.touch()
    elif rank == 0 and run.rounds_completed >= KILLED_IN_ROUND:
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def prepared_batches(run: gm.Run, trial: Trial, ranks: int) -> Iterator[Tensor]:
    """Yield this rank's batches of one epoch, and add their numbers to the file "trained"."""
    tokens = torch.randint(VOCABULARY, (trial.examples, BATCH[1]), generator=torch_stream(0))
    loader = run.prepare(DataLoader(range(trial.examples), BATCH[0] // ranks, shuffle=True))
    for _ in run.epochs(1):
        for numbers in loader:
            yield tokens[numbers]
            with Path("trained").open("a", encoding="utf-8") as file:
                print(*numbers.tolist(), file=file)
            time.sleep(PACE_S)


def shard_with_fsdp2(model: Any) -> None:
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh(model.device.type, (dist.get_world_size(),))
    for module in (*model.model.layers, model):
        fully_shard(module, mesh=mesh)


def train(trial: Trial) -> None:
    """Be a worker, or one rank of it."""
    rank, ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    device = torch.device(trial.device)
    if device.type == "cuda":
        device = torch.device("cuda", rank) if ranks > 1 or device.index is None else device
        torch.cuda.set_device(device)
    task, method = Llama(trial.width), trial.build_method()
    model: Any = task.build().to(device)
    is_sharded = "RANK" in os.environ
    has_engine = is_sharded and trial.stage is not None
    if is_sharded:
        dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    if is_sharded and not has_engine:
        shard_with_fsdp2(model)
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    if has_engine:
        model = zero_engine(model, optimizer, stage=trial.stage, bf16=trial.bf16)

    def backward(batch: Tensor) -> Tensor:
        optimizer.zero_grad()
        loss = task.loss(model, batch)
        loss.backward()
        return loss

    def step(batch: Tensor) -> Tensor:
        if not has_engine:
            return optimizer.step(partial(backward, batch))
        loss = task.loss(model, batch)
        model.backward(loss)
        model.step()
        return loss

    def simulated_batches() -> Iterator[Tensor]:
        with run:
            while not run.over:
                yield task.train_batch(run.worker, run.steps_completed)[rank::ranks]

    site = dist.group.WORLD if ranks > 1 else None
    parts = {} if has_engine else {"optimizer": optimizer, "site": site}
    is_placed = device.type == "toy" or trial.counts  # the toy device measures no peak
    run = gm.join(
        model=model,
        **parts,
        checkpoint_every=0 if trial.counts else 1,  # a checkpoint copies the whole state
        state_on="device" if is_placed else "auto",
    )
    counting, sizes = ExitStack(), None
    for batch in prepared_batches(run, trial, ranks) if trial.prepares else simulated_batches():
        if trial.kills:
            kill_or_wait(run, rank)
        tokens = batch.to(device)
        loss = partial(backward, tokens) if method.makes_own_steps else step(tokens)
        run.step(loss, num_samples=batch.numel())
        if trial.counts and run.worker == 0 and run.rounds_completed and sizes is None:
            sizes = counting.enter_context(crossings(device))
        if run.rounds_completed >= trial.rounds - 1:
            counting.close()
    if sizes is not None:
        model_bytes = sum(parameter.nbytes for parameter in model.parameters())
        models = sum(sizes) / model_bytes / (trial.rounds - 2)
        Path("crossed.json").write_text(json.dumps(models), encoding="utf-8")
    if is_sharded:
        dist.destroy_process_group()


def main() -> None:
    trial = Trial(**json.loads(sys.argv[1]))
    ranks = max(trial.ranks // 2, 1) if Path("killed").exists() else trial.ranks
    shards = ranks > 1 or trial.stage is not None
    if shards and int(os.environ["GOSSAMER_WORKER"]) == KILLED and "RANK" not in os.environ:
        torchrun = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"]
        os.execv(sys.executable, [sys.executable, *torchrun, *sys.argv])
    if trial.device.startswith("toy"):
        use_test_device()
    train(trial)


if __name__ == "__main__":
    main()
