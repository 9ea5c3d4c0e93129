"""The loop of `released_loop.py` with a loader whose position is saved, as of 0.4.0."""

from __future__ import annotations

import torch
from torch import nn

import gossamer as gm


class Loader:
    position = 0

    def next_batch(self) -> torch.Tensor:
        self.position += 1
        return torch.sin(torch.arange(32.0) * self.position).reshape(8, 4)

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


model = nn.Linear(4, 1, bias=False)
nn.init.zeros_(model.weight)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
loader = Loader()
with gm.join(model=model, optimizer=optimizer, state={"loader": loader}) as run:
    print(f"from batch {loader.position}")
    while not run.over:
        inputs = loader.next_batch()
        optimizer.zero_grad()
        loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        run.step(loss, num_samples=len(inputs))
