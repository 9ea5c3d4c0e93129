"""A rank of a site that is a learner of `decoupled_diloco`; `site_programs` starts it.

Files in the run's folder direct it: a newcomer waits for "come", and all slow down until "go".
"""

import contextlib
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import gossamer as gm
from gossamer.errors import Interrupted
from harnesses.site_programs import spread, tell, whole

METHOD = gm.DecoupledDiLoCo(inner_steps=2, fragments=2, syncers=2)
WIDTH = 520  # so that a fragment is large enough to go by the ranks' own sockets
ROUNDS = 18


def main(site: dict[str, Any], attempt: int) -> None:
    """Train until the run is over or this site is drained, and tell what happens."""
    folder, name = Path(site["folder"]), site["worker"]
    dist.init_process_group("gloo")
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH))
    trained = spread(model, site["strategy"])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
    while name == "newcomer" and not (folder / "come").exists():
        time.sleep(0.05)
    run = gm.join(
        site["address"],
        method=METHOD,
        model=trained,
        optimizer=optimizer,
        worker=None if name == "newcomer" else name,
        site=dist.group.WORLD,
    )
    about = {"worker": name, "rank": dist.get_rank(), "attempt": attempt}
    with run, contextlib.suppress(Interrupted):
        while not run.over:
            tell(**about, completed=run.rounds_completed)
            # Longer and longer, so that the run outlasts the joins on a slow machine too.
            until_s = time.monotonic() + min(0.02 * 1.6**run.rounds_completed, 10.0)
            while time.monotonic() < until_s and not (folder / "go").exists():
                time.sleep(0.01)
            optimizer.zero_grad()
            loss = (trained(torch.randn(2, WIDTH)) - 1).square().mean()
            loss.backward()
            optimizer.step()
            run.step(loss, num_samples=2)
    sums = [float(whole(parameter).double().sum()) for parameter in model.parameters()]
    tell(**about, index=run.worker, rounds=run.rounds_completed, sums=sums)
    dist.destroy_process_group()
