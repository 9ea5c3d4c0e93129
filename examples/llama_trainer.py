"""The Llama of `llama_loop.py`, trained by Hugging Face's Trainer; started in the same way."""

import sys

import small_llama
from transformers import Trainer, TrainingArguments, default_data_collator

import gossamer as gm
from gossamer.integrations import GossamerCallback


def main(address: str | None = None, folder: str | None = None) -> None:
    text = small_llama.shipped_text()
    tokenizer = small_llama.make_tokenizer(text)
    data, held_out = small_llama.make_data(text, tokenizer)
    model = small_llama.make_model(tokenizer)

    run = gm.join(address, folder=folder)
    arguments = TrainingArguments(
        output_dir=f"{folder or 'runs'}/trainer",
        num_train_epochs=1,
        per_device_train_batch_size=8,
        learning_rate=2e-3,
        lr_scheduler_type="cosine",
        warmup_steps=40,
        save_strategy="no",  # the run has its own checkpoints
        dataloader_pin_memory=False,
        report_to="none",
    )
    trainer = Trainer(
        model,
        arguments,
        train_dataset=data,
        eval_dataset=held_out,
        processing_class=tokenizer,
        data_collator=default_data_collator,
        callbacks=[GossamerCallback(run)],
    )
    trainer.train()
    print(f"held-out loss {trainer.evaluate()['eval_loss']:.4f}")


if __name__ == "__main__":
    main(*sys.argv[1:3])
