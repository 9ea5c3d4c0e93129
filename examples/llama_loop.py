"""A Hugging Face Llama in a plain PyTorch loop, on one machine or several.

    gossamer launch --workers 2 --out runs/llama -- python examples/llama_loop.py
    python examples/llama_write.py runs/llama "ROMEO:"
    gossamer report runs/llama

Without a launcher it trains alone, unless you give it a coordinator's address and a folder.
`llama_trainer.py`, `llama_accelerate.py` and `llama_fabric.py` do the same with other libraries.
"""

import sys

import small_llama
import torch
from torch.utils.data import DataLoader
from transformers import get_cosine_schedule_with_warmup

import gossamer as gm


def main(address: str | None = None, folder: str | None = None) -> None:
    text = small_llama.shipped_text()
    tokenizer = small_llama.make_tokenizer(text)
    data, held_out = small_llama.make_data(text, tokenizer)
    model = small_llama.make_model(tokenizer)

    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
    loader = DataLoader(data, batch_size=8, shuffle=True)
    scheduler = get_cosine_schedule_with_warmup(optimizer, 40, len(loader))
    run = gm.join(address, model=model, optimizer=optimizer, folder=folder)
    loader, scheduler = run.prepare(loader, scheduler)
    for _ in run.epochs(1):
        for batch in loader:
            loss = model(**batch).loss
            loss.backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            run.step(loss)
    print(f"held-out loss {small_llama.held_out_loss(model, held_out):.4f}")


if __name__ == "__main__":
    main(*sys.argv[1:3])
