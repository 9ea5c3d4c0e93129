"""A site with `run.prepare`, as of 0.5.0: python released_prepared.py SECONDS_OF_A_STEP."""

from __future__ import annotations

import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gossamer as gm

EXAMPLES = 720  # six rounds of the default method at two sites

torch.manual_seed(0)
points = torch.randn(EXAMPLES, 4)
model = nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)


def loss_of(model: nn.Module, inputs: torch.Tensor = points) -> torch.Tensor:
    return (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()


run = gm.join(model=model, optimizer=optimizer, evaluate=loss_of)
loader = run.prepare(DataLoader(TensorDataset(torch.arange(EXAMPLES)), batch_size=2, shuffle=True))
for _ in run.epochs(1):
    for (indices,) in loader:
        print("step:", [run.steps_completed, indices.tolist(), loss_of(model).item()], flush=True)
        optimizer.zero_grad()
        loss = loss_of(model, points[indices])
        loss.backward()
        optimizer.step()
        time.sleep(float(sys.argv[1]))
        run.step(loss)
