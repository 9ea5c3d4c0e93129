"""A Hugging Face Trainer with LoRA that knows nothing of Gossamer; `gpu.py trainer` runs it.

Its arguments are the device, the model's width, and the file for its result.
"""

import json
import sys
from pathlib import Path

import peft
import torch
import transformers

VOCABULARY = 64
LENGTH = 32


def main(device: str, width: int, result: Path) -> None:
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=width,
        intermediate_size=4 * width,
        num_hidden_layers=2,
        num_attention_heads=2,
    )
    lora = peft.LoraConfig(r=4, target_modules="all-linear", task_type="CAUSAL_LM")
    model = peft.get_peft_model(transformers.LlamaForCausalLM(config), lora)
    rows = [(first + torch.arange(LENGTH)) % VOCABULARY for first in range(VOCABULARY)]
    examples = [{"input_ids": row, "labels": row} for row in rows]
    arguments = transformers.TrainingArguments(
        str(result.with_suffix("")),
        num_train_epochs=4,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=2e-3,
        eval_strategy="epoch",
        save_strategy="no",
        report_to=[],
        use_cpu=device == "cpu",
        bf16=device == "cuda",
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=examples, eval_dataset=examples)
    found = {"first_loss": trainer.evaluate()["eval_loss"]}
    trainer.train()
    found["loss"] = trainer.evaluate()["eval_loss"]
    found["peak_bytes"] = torch.cuda.max_memory_allocated() if device == "cuda" else None
    result.write_text(json.dumps(found), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
