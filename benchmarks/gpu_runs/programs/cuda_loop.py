"""A small language model in a loop with `gm.join`, in the variants of `variants.py`.

On a CPU, each variant leaves out what only a GPU has.
"""

import argparse
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from chains import chains
from marks import SITE, digests, mark, mark_start, mark_trained
from torch import Tensor, nn
from torch.utils.data import DataLoader
from variants import VARIANTS

import gossamer as gm

VOCABULARY, BATCH, LENGTH = 256, 16, 32
BATCHES = {"cuda": 300, "cpu": 80}  # in each of two epochs
WIDTHS = {"cuda": 512, "cpu": 32}  # 8.7M parameters take the paths of large models
LEARNING_RATES = {"cuda": 5e-4, "cpu": 1e-2}
PACE_S = 0.03  # of a site, so that its run lasts for many merges
CAPTURED_AT_STEPS = (4, 45, 100, 170)
CAPTURE_S = 0.5  # as for a large model, so that merges arrive meanwhile
LAG_CYCLES = 5_000_000
ACTIVATIONS, ACTIVATION_BYTES = 64, 16 * 2**20  # tensors that fill the GPU in each step
SPARE_BYTES = 24 * 2**20


class Model(nn.Module):
    """Predicts a token from the one before it."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, width)
        self.blocks = nn.ModuleList(
            nn.Sequential(
                nn.LayerNorm(width),
                nn.Linear(width, 4 * width),
                nn.GELU(),
                nn.Linear(4 * width, width),
            )
            for _ in range(4)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, VOCABULARY))

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.embedding(tokens[:, :-1])
        for block in self.blocks:
            hidden = hidden + block(hidden)
        logits = self.head(hidden).float().flatten(0, 1)
        return nn.functional.cross_entropy(logits, tokens[:, 1:].flatten())


class Training:
    """The model and its optimizer in a variant."""

    def __init__(self, variant: str, device: str) -> None:
        self.variant, self.device, self.is_on_gpu = variant, device, device == "cuda"
        torch.manual_seed(0)
        dtype = torch.bfloat16 if variant == "bf16" else torch.float32
        self.model = self.forward = Model(WIDTHS[device]).to(device, dtype)
        if variant == "compile":
            backend = "inductor" if self.is_on_gpu else "eager"
            self.forward = torch.compile(self.model, backend=backend)
        self.has_graph = variant.startswith("graph") and self.is_on_gpu
        rate = LEARNING_RATES[device]
        if self.has_graph or variant == "rate_tensor":
            rate = torch.tensor(rate, device=device)
        self.optimizer = torch.optim.AdamW(
            self.model.parameters(), rate, fused=True, capturable=self.has_graph
        )
        self.scaler = torch.amp.GradScaler(device, enabled=variant == "fp16", growth_interval=10)

    def step(self, tokens: Tensor) -> Tensor:
        self.optimizer.zero_grad()
        count = ACTIVATIONS if self.variant == "full" and self.is_on_gpu else 0
        activations = [tokens.new_empty(ACTIVATION_BYTES, dtype=torch.uint8) for _ in range(count)]
        dtype = torch.float16 if self.variant == "fp16" else torch.bfloat16
        with torch.autocast(self.device, dtype, self.is_on_gpu, cache_enabled=not self.has_graph):
            loss = self.forward(tokens)
        self.scaler.scale(loss).backward()
        del activations
        self.scaler.step(self.optimizer)
        self.scaler.update()
        return loss.detach()

    @torch.no_grad()
    def held_out_loss(self) -> float:
        return self.model(chains(BATCH, LENGTH, VOCABULARY, seed=2).to(self.device)).item()


class GraphSteps:
    """Takes steps by replaying a CUDA graph, after some on a side stream that warm it up."""

    def __init__(self, training: Training) -> None:
        self.training, self.count, self.graph = training, 0, None
        self.tokens = torch.zeros(BATCH, LENGTH, dtype=torch.long, device="cuda")
        self.stream = torch.cuda.Stream()

    def __call__(self, batch: Tensor) -> Tensor:
        self.tokens.copy_(batch)
        self.count += 1
        if self.count in CAPTURED_AT_STEPS:
            self.graph = torch.cuda.CUDAGraph()
            mode = "global" if self.training.variant == "graph_host" else "thread_local"
            self.training.optimizer.zero_grad()
            with torch.cuda.graph(self.graph, stream=self.stream, capture_error_mode=mode):
                self.loss = self.training.step(self.tokens)
                time.sleep(CAPTURE_S)
        if self.graph is not None:
            self.graph.replay()
            return self.loss
        self.stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(self.stream):
            loss = self.training.step(self.tokens)
        torch.cuda.current_stream().wait_stream(self.stream)
        return loss


def side_stream_steps(training: Training) -> Callable[[Tensor], Tensor]:
    """Move this thread to a side stream; return a step whose batch comes on a further one."""
    computing, copying = torch.cuda.Stream(), torch.cuda.Stream()
    computing.wait_stream(torch.cuda.current_stream())
    torch.cuda.set_stream(computing)

    def step(batch: Tensor) -> Tensor:
        with torch.cuda.stream(copying):
            tokens = batch.to("cuda", non_blocking=True)
        computing.wait_stream(copying)
        tokens.record_stream(computing)
        torch.cuda._sleep(LAG_CYCLES)  # what reads without waiting for this stream gets old weights
        return training.step(tokens)

    return step


def shrink_gpu() -> None:
    """Limit this process to the memory that a model like the program's needs for its steps."""
    trial = Training("full", "cuda")
    for _ in range(3):
        trial.step(chains(BATCH, LENGTH, VOCABULARY, seed=0).cuda())
    allowed = torch.cuda.max_memory_reserved() + SPARE_BYTES
    del trial
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction(allowed / torch.cuda.mem_get_info()[1])


@contextmanager
def gossamers_waits(*, counts: bool) -> Iterator[list[str]]:
    """Collect the lines of Gossamer that wait for the device, each time that they do."""
    waits: list[str] = []
    if not counts:
        yield waits
        return
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        yield waits
        torch.cuda.set_sync_debug_mode("default")
    package = Path(gm.__file__).parent
    for each in caught:
        if "synchroniz" in str(each.message) and Path(each.filename).is_relative_to(package):
            waits.append(f"{each.filename}:{each.lineno}")


def steps_of(training: Training) -> Callable[[Tensor], Tensor]:
    """Return the variant's step, which takes a batch in host memory and returns the loss."""
    if training.has_graph:
        return GraphSteps(training)
    if training.variant == "streams" and training.is_on_gpu:
        return side_stream_steps(training)
    return lambda batch: training.step(batch.to(training.device, non_blocking=True))


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("variant", choices=VARIANTS)
    parser.add_argument("--device", required=True)
    given = parser.parse_args()
    variant, device, is_on_gpu = given.variant, given.device, given.device == "cuda"
    torch.set_num_threads(1)  # all checks run side by side
    if variant == "full" and is_on_gpu:
        shrink_gpu()
    training = Training(variant, device)
    mark_start(training.model, device, first_loss=training.held_out_loss())
    rows = chains(BATCHES[device] * BATCH, LENGTH, VOCABULARY, seed=1)
    loader = DataLoader(rows, BATCH, shuffle=True, drop_last=True, pin_memory=is_on_gpu)
    scheduler = torch.optim.lr_scheduler.LinearLR(training.optimizer, 1.0, 0.0, 2 * len(loader))
    run = gm.join(
        model=training.model,
        optimizer=training.optimizer,
        state={"scaler": training.scaler} if variant == "fp16" else None,
        state_on="host" if variant == "graph_host" else "auto",
    )
    loader, scheduler = run.prepare(loader, scheduler)
    step = steps_of(training)
    with gossamers_waits(counts=variant == "rate_tensor" and is_on_gpu) as waits:
        for _ in run.epochs(2):
            for batch in loader:
                loss = step(batch)
                scheduler.step()
                run.step(loss)
                time.sleep(0 if SITE is None else PACE_S)
                mark("step")
    mark_trained(device)
    result = {"loss": training.held_out_loss(), "digests": digests(training.model)}
    mark("result", **result, waits=len(waits), waits_at=sorted(set(waits)))


if __name__ == "__main__":
    main()
