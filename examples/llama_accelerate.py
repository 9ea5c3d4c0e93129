"""The Llama of `llama_loop.py`, trained by Accelerate; started in the same way."""

import sys

import small_llama
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader
from transformers import get_cosine_schedule_with_warmup

import gossamer as gm


def main(address: str | None = None, folder: str | None = None) -> None:
    text = small_llama.shipped_text()
    tokenizer = small_llama.make_tokenizer(text)
    data, held_out = small_llama.make_data(text, tokenizer)
    model = small_llama.make_model(tokenizer)

    accelerator = Accelerator(gradient_accumulation_steps=2)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=2e-3))
    loader = accelerator.prepare(DataLoader(data, batch_size=4, shuffle=True))
    scheduler = get_cosine_schedule_with_warmup(optimizer, 40, (len(loader) + 1) // 2)
    site = torch.distributed.group.WORLD if accelerator.num_processes > 1 else None
    run = gm.join(address, model=model, optimizer=optimizer, site=site, folder=folder)
    accelerator.gradient_accumulation_steps = run.accumulation(2)
    loader, scheduler = run.prepare(loader, scheduler)
    for _ in run.epochs(1):
        for batch in loader:
            with accelerator.accumulate(model):
                loss = model(**batch).loss
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                scheduler.step()
                run.step(loss)
    model = accelerator.unwrap_model(model)
    print(f"held-out loss {small_llama.held_out_loss(model, held_out):.4f}")


if __name__ == "__main__":
    main(*sys.argv[1:3])
