"""A training loop that runs in every release: python released_loop.py ADDRESS FOLDER."""

from __future__ import annotations

import sys

import torch
from torch import nn

import gossamer as gm


def train(address: str, folder: str) -> tuple[int, torch.Tensor]:
    """Return the step at which training began, and the weights at its end."""
    model = nn.Linear(4, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    method = gm.DiLoCo(inner_steps=2)
    with gm.join(address, method=method, model=model, optimizer=optimizer, folder=folder) as run:
        first = run.steps_completed
        while not run.over:
            inputs = torch.sin(torch.arange(32.0) * (1 + run.steps_completed)).reshape(8, 4)
            optimizer.zero_grad()
            loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
            loss.backward()
            optimizer.step()
            run.step(loss, num_samples=len(inputs))
    return first, model.weight.detach()


if __name__ == "__main__":
    print(train(*sys.argv[1:])[1].tolist())
