"""TRL's Trainers with rollouts, for a tiny model; as a script, the program of an attached site."""

import importlib
import inspect
import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
import trl
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

RATE, GROUP = 1e-3, 4
SETTINGS = {
    "num_train_epochs": 1,
    "per_device_train_batch_size": 4,
    "use_cpu": True,
    "max_completion_length": 1,
    "learning_rate": RATE,
    "bf16": False,
    "gradient_checkpointing": False,
    "report_to": [],
    "save_strategy": "no",
    "disable_tqdm": True,
    "logging_steps": 1,
}


def save_model(folder: Path) -> None:
    """Save a model in which each prompt is one token, whose id is its number."""
    words = Tokenizer(models.WordLevel({str(n): n for n in range(400)} | {".": 400}, "."))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token=".", eos_token=".")
    ids = dict.fromkeys(("bos_token_id", "eos_token_id"), 400)
    config = GPT2Config(vocab_size=401, n_positions=4, n_embd=8, n_layer=1, n_head=1, **ids)
    for part in (tokenizer, GPT2LMHeadModel(config)):
        part.save_pretrained(folder / "model")


def notes_in(folder: Path) -> dict[str, list[dict[str, Any]]]:
    """Return the rollouts and the trained batches of each process, by WORKER-RANK-PID."""
    paths = sorted(folder.glob("*.notes"))
    return {path.stem: list(map(json.loads, path.read_text().splitlines())) for path in paths}


def rebuilt(kind: type) -> type:
    """Return a class with the same source, and another name and module, as Unsloth makes one."""
    scope = {**vars(sys.modules[kind.__module__]), "__name__": __name__}
    exec(inspect.getsource(kind).replace(kind.__name__, "Rebuilt"), scope)
    return scope["Rebuilt"]


def make_trainer(
    folder, worker, *, kind="GRPO", prompts=24, is_stream=False, has_lora=False, callbacks=None,
    on_batch=lambda trainer: None, on_rollout=lambda step: 1.0, advantage=None, is_rebuilt=False,
    **options,
):  # fmt: skip
    """Return a Trainer that takes notes; `on_rollout` returns the scale of the rewards.

    With an `advantage` for all completions, the losses of an on-policy step add up to its negative.
    """

    def note(**fields):
        with (folder / f"{worker}-{arguments.process_index}-{os.getpid()}.notes").open("a") as file:
            print(json.dumps({"step": trainer.state.global_step, **fields}), file=file)

    def reward(prompts, completion_ids, **_):
        note(rolled=[[int(p), ids[0]] for p, ids in zip(prompts, completion_ids, strict=True)])
        scale = on_rollout(trainer.state.global_step)
        return [scale * (ids[0] % 2) for ids in completion_ids]

    of_trl = getattr(trl, f"{kind}Trainer")

    class Noting(rebuilt(of_trl) if is_rebuilt else of_trl):
        def compute_loss(self, model, inputs, **named):
            on_batch(self)
            if advantage is not None:
                inputs["advantages"].fill_(advantage)
            loss = super().compute_loss(model, inputs, **named)
            frozen = [p for p in self.model.parameters() if not p.requires_grad]
            reference = self.ref_model.parameters() if self.ref_model else frozen
            note(
                trained=torch.cat([inputs["prompt_ids"], inputs["completion_ids"]], 1).tolist(),
                rate=self.optimizer.param_groups[0]["lr"],
                reference=sum(p.abs().sum().item() for p in reference),
                loss=loss.item(),
            )
            return loss

    settings = SETTINGS | {"num_generations": GROUP}
    arguments = getattr(trl, f"{kind}Config")(str(folder / "out"), **settings | options)
    model = GPT2LMHeadModel.from_pretrained(folder / "model")
    if has_lora:  # TRL copies a given adapter as the reference
        torch.manual_seed(0)
        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False))
    data = Dataset.from_dict({"prompt": list(map(str, range(prompts)))})
    data = data.to_iterable_dataset(4) if is_stream else data
    trainer = Noting(model, reward, arguments, data, callbacks=callbacks)
    return trainer


def make_distiller(folder, worker, *, kind, is_stream=False, callbacks, on_batch, **options):
    """Return a Trainer with a teacher and 16 prompts, whose `trained` has each batch's prompts."""
    module = trl
    if not hasattr(trl, f"{kind}Trainer"):
        module = importlib.import_module(f"trl.experimental.{kind.lower()}")

    class Noting(getattr(module, f"{kind}Trainer")):
        def compute_loss(self, model, inputs, **named):
            on_batch(self)
            self.trained.append(inputs.get("prompt_ids", inputs.get("input_ids"))[:, 0].tolist())
            return super().compute_loss(model, inputs, **named)

    rows = [{"prompt": str(n), "completion": ".", "privileged_context": "7"} for n in range(16)]
    data = Dataset.from_list(rows)
    tokenizer = PreTrainedTokenizerFast.from_pretrained(folder / "model")
    if kind == "GOLD":  # which accepts no other
        tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    teacher = GPT2LMHeadModel(GPT2Config.from_pretrained(folder / "model"))
    trainer = Noting(
        model=GPT2LMHeadModel.from_pretrained(folder / "model"),
        args=getattr(module, f"{kind}Config")(str(folder / "out"), **SETTINGS | options),
        train_dataset=data.to_iterable_dataset(4) if is_stream else data,
        processing_class=tokenizer,
        callbacks=callbacks,
        **({} if kind == "SDFT" else {"teacher_model": teacher}),
    )
    trainer.trained = []
    return trainer


def main(folder: Path, *, killed_at=None, long_s=0.0, rewarded_from=(0, 0), **options) -> None:
    """Train; site 1 is the slower one, has one long rollout, and is killed within another."""
    worker, pauses_s = int(os.environ["GOSSAMER_WORKER"]), [0, 0, long_s]

    def on_rollout(step):
        is_first = worker and pauses_s and not (folder / "killed").exists()
        time.sleep(pauses_s.pop(0) if is_first else 0.05 + 0.05 * worker)
        return float(step >= rewarded_from[worker])

    def on_batch(trainer):
        if worker and trainer._step == killed_at and not (folder / "killed").exists():
            (folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    make_trainer(folder, worker, on_rollout=on_rollout, on_batch=on_batch, **options).train()


if __name__ == "__main__":
    main(Path(sys.argv[1]), **json.loads(sys.argv[2]))
