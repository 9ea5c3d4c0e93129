"""Unedited `swift sft` with its own ZeRO-2 file, on two sites of two ranks, one of which is killed.

    pip install ms-swift 'deepspeed<0.19' '.[deepspeed]'
    python tests/stress/attached_swift.py --folder runs/swift

ms-swift divides the data over the ranks with a sampler of its own. To show that the run still
trains every example, each has a word of its own, whose embedding must have moved in the saved
model. The steps and the batch in the run's opening line must be those of the same command alone.
The model and the data are made here, so no network is needed. `swift_on_cpu/sitecustomize.py`
records the batches, kills the site, and lets the libraries run without a GPU.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

import tokenizers
import torch
import transformers
from safetensors.torch import load_file

EXAMPLES, UNUSED_WORDS, RANKS = 960, 64, 2
COMMAND = (
    "swift sft --model model --model_type llama --template default --dataset train.jsonl "
    "--tuner_type full --deepspeed zero2 --torch_dtype float32 --bf16 false --fp16 false "
    "--num_train_epochs 1 --per_device_train_batch_size 4 --gradient_accumulation_steps 1 "
    "--learning_rate 0.003 --lr_scheduler_type constant --weight_decay 0 --save_steps 20 "
    "--check_model false --report_to none --disable_tqdm true"
)


def write_inputs(folder: Path) -> None:
    """Write a tiny Llama, and conversations of which number n is the only one with token n."""
    names = [f"w{n}" for n in range(EXAMPLES + UNUSED_WORDS)] + ["<unk>", "<eos>", "yes"]
    vocabulary = {word: n for n, word in enumerate(names)}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<unk>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<eos>")
    tokenizer.save_pretrained(folder / "model")
    config = transformers.LlamaConfig(
        vocab_size=len(names), hidden_size=16, intermediate_size=16, num_hidden_layers=1,
        num_attention_heads=2, bos_token_id=None, eos_token_id=vocabulary["<eos>"],
    )  # fmt: skip
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    rows = [{"query": "yes", "response": f"{word} yes"} for word in names[:EXAMPLES]]
    (folder / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))


def train(folder: Path, name: str, launcher: list[str]) -> str:
    """Run the command after the words of a launcher, and return all that they print."""
    (folder / name).mkdir()
    variables = {
        "NPROC_PER_NODE": str(RANKS),
        "PET_STANDALONE": "1",  # torchrun's options: a free port, on loopback
        "PET_LOCAL_ADDR": "127.0.0.1",
        "PYTHONPATH": str(Path(__file__).resolve().with_name("swift_on_cpu")),
        "BATCHES_FOLDER": str(folder / name),
        "DS_ACCELERATOR": "cpu",
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
        "USE_HF": "1",
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "HF_HOME": str(folder / "cache"),
        "MODELSCOPE_CACHE": str(folder / "cache"),
    }
    words, log = [*launcher, *COMMAND.split(), "--output_dir", name], folder / f"{name}.log"
    with log.open("w") as file:
        code = subprocess.call(
            words, cwd=folder, env=os.environ | variables, stdout=file, stderr=file, timeout=3600
        )
    assert code == 0, log.read_text()[-5000:]
    return log.read_text()


def batches_in(output: Path, pattern: str = "*") -> list[list[int]]:
    """Return the numbers of the examples in each batch of the ranks whose files match."""
    files = output.glob(f"{pattern}.batches")
    lines = [line for file in files for line in file.read_text().splitlines()]
    return [[token for token in json.loads(line) if token < EXAMPLES] for line in lines]


def check_opening_line(folder: Path, printed: str) -> None:
    """Compare the announced steps and batches with those that the ranks have trained."""
    alone = batches_in(folder / "alone")
    assert sorted(n for batch in alone for n in batch) == list(range(EXAMPLES))
    steps, size = len(alone) // RANKS, len(alone[0]) * RANKS
    line = (
        f"{steps // 2} steps for each of 2 sites, with a global batch of {2 * size} "
        f"(the program alone: {steps} steps, with a batch of {size})"
    )
    assert line in printed, re.findall(".*the program alone.*", printed)
    assert {len(batch) * RANKS for batch in batches_in(folder / "sites")} == {size}
    print(f"RESULT true: {line}")


def check_examples(folder: Path) -> None:
    """Check that all examples were trained, and only the killed site's a second time."""
    output = folder / "sites"
    counts = Counter(n for batch in batches_in(output) for n in batch)
    repeated = {n for n, count in counts.items() if count > 1}
    rejoined = len(batches_in(output, "restarted-0-*")) // RANKS
    print(
        f"RESULT {len(counts)} of {EXAMPLES} examples trained, {len(repeated)} of them again after "
        f"the kill; the killed site has made {rejoined} steps after its return"
    )
    assert len(counts) == EXAMPLES and rejoined
    assert repeated <= {n for batch in batches_in(output, "first-0-*") for n in batch}


def check_model(folder: Path) -> None:
    """Check that ms-swift's last save is both sites' model, and that each example has moved it."""
    saves = folder.glob("sites/*/checkpoint-*/model.safetensors")
    last = load_file(max(saves, key=lambda file: file.stat().st_mtime_ns))
    for worker in ("worker-000", "worker-001"):
        agreed = load_file(folder / "run" / worker / "model/model.safetensors")
        torch.testing.assert_close(last, agreed, rtol=0, atol=0)
    first, name = load_file(folder / "model/model.safetensors"), "model.embed_tokens.weight"
    moved = (last[name] - first[name]).norm(dim=1)
    least, noise = moved[:EXAMPLES].min(), moved[EXAMPLES:][:UNUSED_WORDS].max()
    print(f"RESULT the examples' words moved by {least:.2g} or more, unused ones by {noise:.2g}")
    assert least > noise


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, help="a new folder, in which the logs are kept")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(given.folder or temporary).resolve()
        write_inputs(folder)
        train(folder, "alone", [])
        launch = "-m gossamer launch --workers 2 --out run --attach --"
        check_opening_line(folder, train(folder, "sites", [sys.executable, *launch.split()]))
        check_examples(folder)
        check_model(folder)


if __name__ == "__main__":
    main()
