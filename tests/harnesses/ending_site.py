"""A site to which something happens after a step: `python ending_site.py JSON`.

It tells the exit code of each rank. A frozen one is left to the caller.
"""

import json
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import torch
import torch.distributed as dist

import gossamer as gm
from gossamer.errors import Interrupted
from gossamer.methods import build_method
from gossamer.program.watchdog import watchdog
from gossamer.training.sharding import channels

sys.path.append(str(Path(__file__).parents[1]))  # as a program it has only its own folder

from harnesses.site_programs import build, spread, start, tell

KEYBOARD_INTERRUPT = 99  # an exit code


def family() -> list[int]:
    return [os.getpid(), *(child.pid for child in psutil.Process().children(recursive=True))]


def interrupt(run: Any, batches: Any) -> None:
    while not run._watchdog._is_unsaved():  # known to other ranks after a heartbeat
        time.sleep(0.01)
    subprocess.run(f"kill -INT {' '.join(map(str, family()))}", shell=True, check=True)


def interrupt_together(run: Any, batches: Any) -> None:
    dist.barrier()
    signal.raise_signal(signal.SIGINT)
    while run._process and not run._process._saves_and_ends:
        time.sleep(0.01)


def await_saving(run: Any) -> None:
    """Wait until rank 0's newest heartbeat says that all rounds are saved."""
    while run._watchdog._beats.await_news(60) and run._watchdog._is_unsaved():
        pass


def interrupt_twice(run: Any, batches: Any) -> None:
    signal.raise_signal(signal.SIGINT)
    signal.raise_signal(signal.SIGINT)


def terminate(run: Any, batches: Any) -> None:
    for pid in 2 * family():
        os.system(f"kill -TERM {pid}")  # not from the loader's parent


def terminate_and_hang(run: Any, batches: Any) -> None:
    terminate(run, batches)
    hang(run, batches)


def lose_parent(run: Any, batches: Any) -> None:
    os.kill(parent := os.getppid(), signal.SIGKILL)  # this script, which has forked the rank
    while os.getppid() == parent:
        time.sleep(0.01)
    terminate_and_hang(run, batches)


def freeze(run: Any, batches: Any) -> None:
    signal.raise_signal(signal.SIGSTOP)


def hang(run: Any, batches: Any) -> None:
    time.sleep(3600)


def dawdle(run: Any, batches: Any) -> None:
    with run.busy("a nap", at_most="1h"):
        time.sleep(4)
    for _ in range(7):
        time.sleep(0.3)
        time.sleep(0.3)


def main(site: dict[str, Any], attempt: int) -> None:
    watchdog.PATIENCE_S = site.get("patience_s", 60.0), 60.0
    if site.get("apart"):  # as on two machines
        channels.tempfile = Mock(TemporaryDirectory=Mock(side_effect=OSError))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    multiprocessing.set_executable(Path(sys.prefix, "bin", "python"))  # no stand-in
    dist.init_process_group("gloo")
    model = spread(build(0), site["strategy"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run = gm.join(
        site["address"], method=build_method(*site["method"]), model=model, optimizer=optimizer,
        worker=0, site=dist.group.WORLD, folder=site["folder"], checkpoint_every=3,
    )  # fmt: skip
    loader = torch.utils.data.DataLoader(
        torch.randn(99, 6), 2, num_workers=1, multiprocessing_context=site.get("loader")
    )
    try:
        with run:
            batches = iter(loader)
            while not run.over:
                loss = model(next(batches)).square().mean()
                loss.backward()
                optimizer.step()
                if run.steps_completed == site.get("saved_at") and dist.get_rank():
                    await_saving(run)
                if run.steps_completed == site["step"]:
                    if dist.get_rank() in site["ranks"]:
                        globals()[site["event"]](run, batches)
                    awaits_signal = site["event"] in ("terminate", "interrupt") and run._process
                    while awaits_signal and not run._process._saves_and_ends:
                        time.sleep(0.01)
                run.step(loss, num_samples=2)
    except Interrupted:
        os._exit(130)
    except KeyboardInterrupt:
        os._exit(KEYBOARD_INTERRUPT)


if __name__ == "__main__":
    tell(group=os.getpgrp())
    given = json.loads(sys.argv[1]) | {"module": "harnesses.ending_site", "worker": 0}
    torch.optim.SGD(build(0).parameters())  # imports what each rank would
    pids = list(start({}, given, 0))
    frozen = given["ranks"] if given["event"] == "freeze" else []
    codes = [os.waitpid(pid, 0)[1] for rank, pid in enumerate(pids) if rank not in frozen]
    tell(codes=list(map(os.waitstatus_to_exitcode, codes)))
