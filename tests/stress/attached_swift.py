"""Unedited `swift sft` with accumulation and its own ZeRO-2 file, on two sites of two ranks.

    pip install ms-swift 'deepspeed<0.19' '.[deepspeed]'
    python tests/stress/attached_swift.py --folder runs/swift

The command runs alone, on two sites, and on two sites of which one is killed. The sites must halve
its accumulation, and keep its steps and its batch. ms-swift divides the data over the ranks with a
sampler of its own. To show that the run still trains every example, each has a word of its own,
whose embedding must have moved in the saved model. The model and the data are made here, so no
network is needed. `swift_on_cpu/sitecustomize.py` records the steps, kills the site, and lets the
libraries run without a GPU.
"""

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

EXAMPLES = 960
UNUSED_WORDS = 64
RANKS = 2
ACCUMULATE = 4
BATCH = RANKS * ACCUMULATE
STEPS = EXAMPLES // BATCH
COMMAND = (
    "swift sft --model model --model_type llama --template default --dataset train.jsonl "
    "--tuner_type full --deepspeed zero2 --torch_dtype float32 --bf16 false --fp16 false "
    "--num_train_epochs 1 --per_device_train_batch_size 1 "
    f"--gradient_accumulation_steps {ACCUMULATE} "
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
        "STEPS_FOLDER": str(folder / name),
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


def train_on_sites(folder: Path, name: str) -> str:
    """Run the command on two sites, and return all that they print."""
    launch = f"-m gossamer launch --workers 2 --out {name}-run --attach --"
    return train(folder, name, [sys.executable, *launch.split()])


def steps_in(output: Path, pattern: str = "*") -> list[list[int]]:
    """Return the numbers of the examples in each optimizer step of the ranks whose files match."""
    files = output.glob(f"{pattern}.steps")
    lines = [line for file in files for line in file.read_text().splitlines()]
    return [[token for token in json.loads(line) if token < EXAMPLES] for line in lines]


def examples_in(output: Path, pattern: str = "*") -> Counter[int]:
    return Counter(number for step in steps_in(output, pattern) for number in step)


def check_alone(folder: Path) -> None:
    """Check the steps, the accumulation and the examples of the command without Gossamer."""
    steps = steps_in(folder / "alone")
    assert Counter(map(len, steps)) == {ACCUMULATE: RANKS * STEPS}
    assert examples_in(folder / "alone") == Counter(range(EXAMPLES))
    print(f"RESULT alone: {STEPS} steps, with an accumulation of {ACCUMULATE}")


def check_sites(folder: Path, printed: str) -> None:
    """Check that two sites train each example once, in the steps that they have announced."""
    line = (
        f"{STEPS} steps for each of 2 sites, with a global batch of {BATCH} "
        f"(the program alone: {STEPS} steps, with a batch of {BATCH})"
    )
    assert line in printed, re.findall(".*the program alone.*", printed)
    assert f"this site accumulates {ACCUMULATE // 2} in place of {ACCUMULATE}" in printed
    print(f"RESULT true: {line}")
    output = folder / "sites"
    for site in range(2):
        steps = steps_in(output, f"first-{site}-*")
        assert {len(step) for step in steps} == {ACCUMULATE // 2}
        print(f"RESULT site {site}: {len(steps) // RANKS} steps, each of {ACCUMULATE // 2} batches")
    assert len(steps_in(output)) == 2 * RANKS * STEPS  # of which a faster site takes more
    assert examples_in(output) == Counter(range(EXAMPLES))
    print(f"RESULT each of {EXAMPLES} examples trained once")


def check_kill(folder: Path) -> None:
    """Check that all examples were trained, and only the killed site's a second time."""
    output = folder / "killed"
    counts = examples_in(output)
    repeated = {number for number, count in counts.items() if count > 1}
    rejoined = steps_in(output, "restarted-0-*")
    print(
        f"RESULT {len(counts)} of {EXAMPLES} examples trained, {len(repeated)} of them again after "
        f"the kill; the killed site has made {len(rejoined) // RANKS} steps after its return"
    )
    assert len(counts) == EXAMPLES
    assert {len(step) for step in rejoined} == {ACCUMULATE // 2}
    assert repeated <= set(examples_in(output, "first-0-*"))


def check_model(folder: Path, name: str) -> None:
    """Check that ms-swift's last save is both sites' model, and that each example has moved it."""
    saves = folder.glob(f"{name}/*/checkpoint-*/model.safetensors")
    last = load_file(max(saves, key=lambda file: file.stat().st_mtime_ns))
    for worker in ("worker-000", "worker-001"):
        agreed = load_file(folder / f"{name}-run" / worker / "model/model.safetensors")
        torch.testing.assert_close(last, agreed, rtol=0, atol=0)
    first = load_file(folder / "model/model.safetensors")
    embedding = "model.embed_tokens.weight"
    moved = (last[embedding] - first[embedding]).norm(dim=1)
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
        check_alone(folder)
        check_sites(folder, train_on_sites(folder, "sites"))
        check_model(folder, "sites")
        train_on_sites(folder, "killed")
        check_kill(folder)
        check_model(folder, "killed")


if __name__ == "__main__":
    main()
