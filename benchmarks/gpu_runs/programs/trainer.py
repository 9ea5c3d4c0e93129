"""A Hugging Face Trainer with a Llama. It knows nothing of Gossamer."""

import argparse
import os
import signal
import time
from pathlib import Path

import numpy as np
import torch
import transformers
from chains import chains
from llama import argument_parser, ballast, build_llama
from marks import SITE, digests, mark, mark_start, mark_trained
from shapes import HELD_OUT_TOKENS, SHAPES

HELD_OUT_SEQUENCES = 256
KILLED_AT_STEP = 40
SLOW_STEP_S = 0.5


class Marks(transformers.TrainerCallback):
    def __init__(self, pace_s: float) -> None:
        self.pace_s = pace_s

    def on_step_end(self, *_: object, **__: object) -> None:
        time.sleep(self.pace_s)
        mark("step")


class Kill(transformers.TrainerCallback):
    """Kills site 1 once. Site 0 is slow until it is back, so that the run lasts."""

    def on_step_end(self, _: object, state: transformers.TrainerState, *__: object, **___: object):
        killed, back = Path("killed"), Path("back")
        if SITE == 0 and killed.exists() and not back.exists():
            time.sleep(SLOW_STEP_S)
        elif SITE == 1 and killed.exists():
            back.touch()
        elif SITE == 1 and state.global_step >= KILLED_AT_STEP:
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)


def datasets(given: argparse.Namespace) -> list[list[dict[str, torch.Tensor]]]:
    """Return the examples of one epoch, and the held-out ones."""
    if given.text:
        tokens = torch.from_numpy(np.load(given.text)).long()
        trained = tokens[HELD_OUT_TOKENS:].view(-1, given.length)
        held_out = tokens[:HELD_OUT_TOKENS].view(-1, given.length)[:HELD_OUT_SEQUENCES]
    else:
        count = given.steps * given.batch * given.accumulation
        rows = chains(
            count + HELD_OUT_SEQUENCES, given.length, SHAPES[given.shape].vocabulary, seed=1
        )
        trained, held_out = rows[:count], rows[count:]
    return [[{"input_ids": row, "labels": row} for row in rows] for rows in (trained, held_out)]


@torch.no_grad()
def held_out_loss(model: torch.nn.Module, examples: list[dict[str, torch.Tensor]]) -> float:
    rows = torch.stack([example["input_ids"] for example in examples]).to(model.device)
    losses = [model(input_ids=batch, labels=batch).loss for batch in rows.split(8)]
    return torch.stack(losses).mean().item()


def main() -> None:
    parser = argument_parser()
    parser.add_argument("--epochs", type=float, default=1.0)
    parser.add_argument("--lora", type=int, help="the rank of adapters on frozen bf16 weights")
    parser.add_argument("--text", help="a file of tokens; default: made-up sequences")
    parser.add_argument("--free-gb", type=float, help="of the GPU; ballast takes the rest")
    for flag in ("save", "evaluate", "digests", "kill"):
        parser.add_argument(f"--{flag}", action="store_true")
    given = parser.parse_args()
    is_on_gpu = given.device == "cuda"
    dtype = torch.bfloat16 if given.lora and is_on_gpu else torch.float32
    _held = ballast(given.device, given.free_gb)
    model = build_llama(given.shape, given.device, dtype)
    if given.lora:
        import peft

        adapters = peft.LoraConfig(r=given.lora, target_modules="all-linear", task_type="CAUSAL_LM")
        model = peft.get_peft_model(model, adapters)
    trained, held_out = datasets(given)
    arguments = transformers.TrainingArguments(
        "out",
        num_train_epochs=given.epochs,
        per_device_train_batch_size=given.batch,
        gradient_accumulation_steps=given.accumulation,
        learning_rate=given.learning_rate,
        warmup_steps=given.steps // 10,
        adam_beta2=0.95,
        bf16=is_on_gpu,
        use_cpu=not is_on_gpu,
        logging_steps=50,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    callbacks = [Marks(given.pace), *([Kill()] if given.kill else [])]
    trainer = transformers.Trainer(model, arguments, train_dataset=trained, callbacks=callbacks)
    first_loss = held_out_loss(model, held_out) if given.evaluate else None
    mark_start(model, given.device, first_loss=first_loss)
    trainer.train()
    mark_trained(given.device)
    if given.evaluate:
        loss = held_out_loss(model, held_out)
        mark("result", loss=loss, digests=digests(model) if given.digests else None)
    if given.save:
        trainer.save_model()


if __name__ == "__main__":
    main()
