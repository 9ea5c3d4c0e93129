"""Unedited TRL commands on two sites, once undisturbed and once with a killed site.

    python tests/stress/attached_trl.py [sft] [dpo] [torchrun] [--only whole|killed]

`sft` trains LoRA, `dpo` goes through `accelerate launch`, and `torchrun` is `sft` with two ranks at
each site. Both runs must have the planned rates and checkpoint names, and TRL's own last save must
be the model of both sites. The model and the data are made here, so no network is needed.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import tokenizers
import torch
import transformers
from safetensors.torch import load_file

EXAMPLES, STEPS, SAVE_STEPS, RATE = 320, 80, 10, 0.01
TORCHRUN = "torchrun --nproc-per-node 2 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:0"
COMMANDS = {
    "sft": "trl sft --use_peft --dataset_name texts --per_device_train_batch_size 2",
    "dpo": "trl dpo --num_processes 1 --dataset_name pairs --per_device_train_batch_size 2",
    "torchrun": f"{TORCHRUN} --local-addr 127.0.0.1 -m trl.scripts.sft --use_peft "
    "--dataset_name texts --per_device_train_batch_size 1",
}
COMMON = (
    f"--model_name_or_path model --num_train_epochs 2 --gradient_accumulation_steps 2 "
    f"--learning_rate {RATE} --logging_steps 1 --save_steps {SAVE_STEPS} --use_cpu --bf16 false "
    f"--report_to none --disable_tqdm true"
)
# A user's own sitecustomize. Site 0 is killed at a step, and site 1 is slow until it is back.
FAULTS = """
import itertools, os, pathlib, sys, time
if any("trl/scripts" in word for word in sys.orig_argv) or "LOCAL_RANK" in os.environ:
    from torch.optim.optimizer import register_optimizer_step_pre_hook
    killed, back = (pathlib.Path(os.environ["GOSSAMER_FOLDER"], n) for n in ("killed", "back"))
    is_restarted, steps = killed.exists(), itertools.count()

    @register_optimizer_step_pre_hook
    def disturb(*_):
        if os.environ["GOSSAMER_WORKER"] == "1":
            time.sleep(2 * (killed.exists() and not back.exists()))
        elif is_restarted:
            back.touch()
        elif next(steps) == 12:
            killed.touch()
            os.kill(os.getpid(), 9)
"""


def write_inputs(folder: Path) -> None:
    """Write a tiny Llama, and data in which it learns to count."""
    vocabulary = {word: n for n, word in enumerate(["<eos>", *map(str, range(40))])}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<eos>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<eos>")
    tokenizer.save_pretrained(folder / "model")
    config = transformers.LlamaConfig(
        vocab_size=41, hidden_size=16, intermediate_size=16, num_hidden_layers=1,
        num_attention_heads=2, initializer_range=0.2,
    )  # fmt: skip
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    pairs = [
        {"prompt": f"{n} {n + 1}", "chosen": f" {n + 2} {n + 3}", "rejected": f" {n} 0"}
        for n in torch.randint(36, (EXAMPLES,)).tolist()
    ]
    texts = [{"text": pair["prompt"] + pair["chosen"]} for pair in pairs]
    for name, rows in {"pairs": pairs, "texts": texts}.items():
        (folder / name).mkdir()
        (folder / name / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (folder / "faults").mkdir()
    (folder / "faults/sitecustomize.py").write_text(FAULTS)


def train(folder: Path, tool: str, *, kills: bool) -> None:
    """Launch a tool, and check what it has saved and logged."""
    name = f"{tool}-{'killed' if kills else 'whole'}"
    run, out = folder / name, folder / f"{name}-output"
    line = f"launch --method factored_gossip:inner_steps=5,outer=auto --workers 2 --out {name}"
    line += f" --attach -- {COMMANDS[tool]} {COMMON} --output_dir {out.name}"
    variables = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "OMP_NUM_THREADS": "1"}
    variables |= {"HF_HOME": str(folder / "cache"), "PYTHONPATH": str(folder / "faults") * kills}
    words = [sys.executable, "-m", "gossamer", *line.split()]
    subprocess.run(words, cwd=folder, env=os.environ | variables, check=True, timeout=1200)
    assert (run / "back").exists() == kills
    names = {f"checkpoint-{step}" for step in range(SAVE_STEPS, STEPS + 1, SAVE_STEPS)}
    assert {own.name for own in out.glob("checkpoint-*")} == names
    (file,), last = out.glob("*.safetensors"), out / f"checkpoint-{STEPS}"
    for model in (last, run / "worker-000/model", run / "worker-001/model"):
        torch.testing.assert_close(load_file(model / file.name), load_file(file), rtol=0, atol=0)
        assert transformers.AutoTokenizer.from_pretrained(model).encode("0 1") == [1, 2]
    logs = json.loads((last / "trainer_state.json").read_text())["log_history"]
    first, final = (sum(own["loss"] for own in part) / 5 for part in (logs[:5], logs[-5:]))
    print(f"RESULT {name}: loss {first:.3f} to {final:.3f}, {len(logs)} logged steps", flush=True)
    assert final < first
    rates = {own["step"]: own["learning_rate"] for own in logs}
    assert rates == {step: RATE * ((STEPS + 1 - step) / STEPS) for step in rates}
    # The restarted site has no logs between the newest checkpoint and its return.
    assert len(logs) == len(rates) >= STEPS - SAVE_STEPS * kills
    print(f"RESULT {name}: rates and names as planned; the last save is the agreed model")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tools", nargs="*", default=list(COMMANDS))
    parser.add_argument("--only", choices=["whole", "killed"])
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        write_inputs(Path(folder))
        for tool in given.tools:
            for kills in [given.only == "killed"] if given.only else [False, True]:
                train(Path(folder), tool, kills=kills)


if __name__ == "__main__":
    main()
