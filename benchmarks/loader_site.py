"""The program of `site_memory.py --loader`: two epochs with a `DataLoader` that has two workers.

Weights, gradients and moments are in shared memory, which stands for a GPU's: a fork copies
neither, and the figure, the anonymous PSS of the whole process tree, counts neither.
"""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import torch
from torch.utils.data import DataLoader

from gossamer import join
from gossamer.core.tensors.host_memory import return_unused_memory

INNER_STEPS, ROUNDS_IN_EPOCH, TENSORS = 6, 2, 96


def tree_bytes() -> int:
    total, own = 0, psutil.Process()
    for process in (own, *own.children(recursive=True)):
        with suppress(OSError, IndexError):  # it has ended
            rollup = Path(f"/proc/{process.pid}/smaps_rollup").read_text("ascii")
            total += 1024 * int(rollup.partition("Pss_Anon:")[2].split()[0])
    return total


@contextmanager
def sampled() -> Iterator[list[int]]:
    samples, ended = [tree_bytes()], threading.Event()

    def watch() -> None:
        while not ended.wait(0.1):
            samples.append(tree_bytes())

    threading.Thread(target=watch, daemon=True).start()
    yield samples
    ended.set()


def main(num_parameters: int, folder: Path, *, has_closure: bool) -> None:
    shape = num_parameters // TENSORS // 256, 256
    model = torch.nn.ParameterList(torch.ones(shape).share_memory_() for _ in range(TENSORS))
    gradients = [torch.empty(shape).share_memory_().normal_() for _ in model]
    if has_closure:
        optimizer: torch.optim.Optimizer = torch.optim.SGD(model.parameters(), 1e-4)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)

    def backward() -> float:
        for own, gradient in zip(model, gradients, strict=True):
            own.grad = gradient
        return 1.0

    optimizer.step(backward)
    for state in optimizer.state.values():
        for tensor in state.values():
            tensor.share_memory_()
    return_unused_memory()
    examples = range(2 * INNER_STEPS * ROUNDS_IN_EPOCH)  # for two sites
    loader = DataLoader(examples, num_workers=2, multiprocessing_context="fork")
    alone = max(tree_bytes() for _ in loader)

    run = join(model=model, optimizer=optimizer)
    model.share_memory()  # as a Trainer moves it to the GPU
    loader = run.prepare(loader)
    with sampled() as samples:
        for _ in run.epochs(2):
            for _ in loader:
                run.step(backward if has_closure else optimizer.step(backward))
    (folder / f"{run.worker}.bytes").write_text(str(max(samples) - alone))


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]), has_closure=sys.argv[3] == "True")
