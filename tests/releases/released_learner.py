"""A learner with a moving average, as of 0.3.0: python released_learner.py, under `launch`."""

from __future__ import annotations

import copy
import time

import torch
from torch import nn

import gossamer as gm

torch.manual_seed(0)
trained = nn.Linear(4, 1)
average = copy.deepcopy(trained).requires_grad_(False)
model = nn.ModuleDict({"trained": trained, "average": average})
optimizer = torch.optim.AdamW(trained.parameters(), lr=0.05)
method = gm.DecoupledDiLoCo(inner_steps=4, syncers=2, due_steps=2)
with gm.join(method=method, model=model, optimizer=optimizer) as run:
    print(f"from step {run.steps_completed} with the average {average.bias.item()!r}")
    while not run.over:
        inputs = torch.randn(8, 4)
        optimizer.zero_grad()
        loss = (trained(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        average.bias.lerp_(trained.bias.detach(), 0.1)
        time.sleep(0.1)  # leaves the syncers time to merge
        run.step(loss, num_samples=len(inputs))
