"""Your own training loop: alone, or as two workers with their coordinator.

    python examples/own_loop.py
    gossamer launch --workers 2 -- python examples/own_loop.py

Between machines each site starts it from a prepared file: see docs/how-to/cluster.md.
"""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gossamer as gm


def main(address: str | None = None) -> None:
    torch.manual_seed(0)  # all sites need the same dataset
    points = torch.randn(6400, 16)
    dataset = TensorDataset(points, torch.tanh(points @ torch.linspace(-1, 1, 16)))
    model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)

    run = gm.join(address, model=model, optimizer=optimizer)
    loader = run.prepare(DataLoader(dataset, batch_size=32, shuffle=True))
    for _ in run.epochs(10):
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(inputs).squeeze(1), targets)
            loss.backward()
            optimizer.step()
            run.step(loss)  # exchanges updates while the loop trains
    checksum = sum(float(parameter.detach().sum()) for parameter in model.parameters())
    print(f"loss {run.summary['train_loss']:.4f}, checksum {checksum:.6f}")


if __name__ == "__main__":
    main(*sys.argv[1:2])
