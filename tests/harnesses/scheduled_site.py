"""A site's program for the checks of schedulers: linear regression with FSDP2.

Files in the working directory steer it: `hang-SITE` makes that site's last rank hang, once, and
`hurry` ends the pauses between steps. It writes `steps-SITE`, and at the end `model-SITE` with the
weights' hash and largest error.
"""

import ctypes
import hashlib
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import gossamer as gm

WIDTH = 8


def note(file: str, text: object) -> None:
    if dist.get_rank() == 0:
        with Path(file).open("a", encoding="utf-8") as opened:
            print(text, file=opened)


def hang() -> None:
    """Stand still as in a driver: with the interpreter's lock, until SIGKILL."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    while True:
        ctypes.PyDLL(None).pause()


def main() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    truth = torch.randn(WIDTH, WIDTH)
    model = torch.nn.Linear(WIDTH, WIDTH, bias=False)
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    # Any checkpoint before the end is one that a signal has caused.
    with gm.join(model=model, optimizer=optimizer, checkpoint_every=10_000) as run:
        torch.manual_seed(1 + 100 * run.worker + dist.get_rank())
        note(f"steps-{run.worker}", "joined")
        while not run.over:
            inputs = torch.randn(16, WIDTH)
            optimizer.zero_grad()
            loss = (model(inputs) - inputs @ truth.T).square().mean()
            loss.backward()
            optimizer.step()
            time.sleep(0.02 if Path("hurry").exists() else 1.0)
            fault = Path(f"hang-{run.worker}")
            if dist.get_rank() == dist.get_world_size() - 1 and fault.exists():
                fault.unlink()
                hang()
            note(f"steps-{run.worker}", run.steps_completed)
            run.step(loss, num_samples=len(inputs))
    weights = model.weight.detach().full_tensor()
    digest = hashlib.sha256(weights.numpy().tobytes()).hexdigest()[:12]
    note(f"model-{run.worker}", f"{digest} {(weights - truth).abs().max():.1e}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
