"""The examples `llama_*.py` with a smaller model, and other work, in processes that are forked.

Importing what they need takes longer than their training.
"""

import os
import re
import runpy
import sys
import time
from collections.abc import Callable
from pathlib import Path
from subprocess import Popen
from typing import Any

import gossamer as gm
from gossamer.methods import build_method
from gossamer.program.run import Run

PATIENCE_S = 240.0
EXAMPLES = Path(__file__).parents[2] / "examples"
IMPORTED = (
    "transformers.trainer",
    "transformers.models.llama.modeling_llama",
    "accelerate",
    "torchdata.stateful_dataloader",
    "lightning_fabric",
)


def fork(work: Callable[..., object], *arguments: object, log: Path) -> Popen[bytes]:
    """Start a process that does `work` of this module; what it says goes to `log`."""
    program = f"from pathlib import PosixPath; from {__name__} import *; {work.__name__}{arguments}"
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])}
    with log.open("a") as file:
        return Popen([sys.executable, "-c", program], env=environment, stdout=file, stderr=file)


def found_in(log: Path, pattern: str) -> str:
    found = re.search(pattern, log.read_text(), re.MULTILINE)
    assert found is not None, log.read_text()
    return found[1]


def hold_after(rounds: int, released: Path) -> None:
    """Let no worker of this process go on after so many rounds before there is a file."""
    step = Run.step

    def held(self: Run, loss: Any = None, **others: Any) -> bool:
        if self.rounds_completed >= rounds and not released.exists():
            with self.busy("a test", at_most="5min"):
                while not released.exists():
                    time.sleep(0.02)
        return step(self, loss, **others)

    Run.step = held  # type: ignore[method-assign]


def run_example(way: str, address: str, folder: Path) -> None:
    """Be the program that a user starts; it stands still after 3 rounds until `folder/go`."""
    hold_after(3, folder / "go")
    sys.path.insert(0, str(EXAMPLES))
    import small_llama

    small_llama.CHARACTERS, small_llama.ENTRIES, small_llama.TOKENS = 60_000, 300, 16
    small_llama.SIZES = {"hidden_size": 24, "intermediate_size": 32, "num_hidden_layers": 1}
    example = EXAMPLES / f"llama_{way}.py"
    sys.argv = [str(example), address, str(folder / "out")]
    runpy.run_path(str(example), run_name="__main__")


def run_trainer(
    address: str, folder: Path, fails: bool, is_late: bool = False, method: str = "diloco"
) -> None:
    """Train; tell batches, losses, and what the others hear during evaluations.

    Args:
        fails: in the second round.
        is_late: the callback is added to a Trainer that has been made.
    """
    import torch
    from transformers import (
        LlamaConfig,
        LlamaForCausalLM,
        Trainer,
        TrainerCallback,
        TrainingArguments,
    )

    from gossamer.integrations import GossamerCallback

    class Look(TrainerCallback):
        def on_prediction_step(self, *_: Any, **others: Any) -> None:
            assert run._process is not None
            busy = run._process.progress.busy_with()
            print("evaluates", "" if busy is None else busy.reason, flush=True)

        def on_log(self, *_: Any, logs: dict[str, Any], **others: Any) -> None:
            if "loss" in logs:
                print("loss", logs["loss"], flush=True)

        def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
            if fails and state.global_step == 6:
                raise ZeroDivisionError

    config = LlamaConfig(
        vocab_size=40, hidden_size=16, intermediate_size=16, num_hidden_layers=1,
        num_attention_heads=2, num_key_value_heads=1,
    )  # fmt: skip
    model = LlamaForCausalLM(config)
    model.register_forward_pre_hook(
        lambda _, given, named: print("reads", named["input_ids"].tolist(), flush=True),
        with_kwargs=True,
    )
    built = build_method(method, {"inner_steps": 4})
    run = gm.join(address, method=built, model=model, folder=folder)
    arguments = TrainingArguments(
        output_dir=str(folder / "trainer"), per_device_train_batch_size=2, report_to="none",
        gradient_accumulation_steps=2, logging_steps=4, eval_strategy="steps", eval_steps=4,
        save_strategy="no", dataloader_pin_memory=False, disable_tqdm=True,
    )  # fmt: skip
    rows = torch.randint(40, (20, 8), generator=torch.Generator().manual_seed(run.worker))
    data = [{"input_ids": row, "labels": row} for row in rows]
    callbacks = [Look()] if is_late else [GossamerCallback(run), Look()]
    trainer = Trainer(
        model, arguments, train_dataset=data, eval_dataset=data[:2], callbacks=callbacks
    )
    if is_late:
        trainer.add_callback(GossamerCallback(run))
    trainer.train()
    print("ended after", trainer.state.global_step, "of", trainer.state.max_steps, flush=True)
    print("holds", sum(p.double().sum().item() for p in model.parameters()), flush=True)


def write_text(folder: Path) -> None:
    """Load a trained model as its users do, and have it write."""
    import torch
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(folder)
    tokens = model.generate(torch.tensor([[40, 41]]), max_new_tokens=5, do_sample=False)
    print(f"written: {tokens.tolist()[0]}")
