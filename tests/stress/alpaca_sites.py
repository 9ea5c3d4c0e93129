"""Fine-tunes SmolLM2 with LoRA on generated Alpaca rows: two launched sites, and one alone.

    python tests/stress/alpaca_sites.py --out runs/alpaca --outer auto

Fails unless the two sites' held-out loss on answers is below the one's after equal steps, and
their export answers and stops. Downloads 270 MB. Runs that `--out` has are not repeated.
"""

import argparse
import json
import random
import subprocess
import sys
from pathlib import Path

from gossamer.report.run_folder import RunFolder
from gossamer.tasks.data.tokenizer import library

RECIPE = """
[task]
name = "causal_lm"
model = "HuggingFaceTB/SmolLM2-135M-Instruct"
data = "alpaca.json"
eval_sequences = 16
probe_sequences = 1
lora = { rank = 8 }
[train]
workers = 2
rounds = 6
batch_size = 1
sequence_length = 112
learning_rate = 1e-3
warmup_steps = 2
[method]
name = "diloco"
inner_steps = 5
[measure]
every = 0
"""
ALONE = ("train.workers=1", "method.name=local_sgd")
PORTS = ("Holm", "Alder", "Wick", "Stone", "Marsh", "Dover", "Bay", "Ness")
DAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday")
ANSWER_TOKENS_MAX = 40


def row(rng: random.Random) -> dict[str, str]:
    port, day = rng.choice(PORTS), rng.choice(DAYS)
    number = PORTS.index(port) + 1
    answers = {
        "Name the pier.": f"On {day} the {port} boat lies at pier {number}.",
        "Give the fare.": f"A {day} ticket to {port} costs {10 - number} crowns.",
        "Write a notice.": f"No crossing to {port} this {day}, owing to fog.",
        "Book a seat.": f"Booked: one seat for {port}, {day} morning.",
        "May I bring a dog?": f"Dogs travel free to {port}, also on {day}.",
        "Is there food?": f"The {port} galley serves soup each {day}.",
    }
    instruction, output = rng.choice(list(answers.items()))
    given = f"{port}, {day}, ref {rng.randrange(100)}"
    return {"system": "Ferry desk.", "instruction": instruction, "input": given, "output": output}


def launch(out: Path, *settings: str) -> float:
    """Launch the recipe beside `out`, and return the held-out loss at its end."""
    if not RunFolder(out).is_finished:
        command = ["gossamer", "launch", str(out.with_name("alpaca.toml")), f"--out={out}"]
        subprocess.run(
            [sys.executable, "-m", *command, *(f"--set={s}" for s in settings)], check=True
        )
    first, *_, last = (float(event["eval_loss"]) for event in RunFolder(out).events("measure"))
    print(f"{out.name}: held-out loss on answers {first:.3f} before, {last:.3f} after", flush=True)
    return last


def answers_and_stops(export: Path, rows: list[dict[str, str]]) -> bool:
    model = library("peft").AutoPeftModelForCausalLM.from_pretrained(export).float()
    tokenizer = library("transformers").AutoTokenizer.from_pretrained(export)
    lengths = []
    for one in rows:
        question = f"{one['instruction']}\n{one['input']}"
        messages = [
            {"role": "system", "content": one["system"]},
            {"role": "user", "content": question},
        ]
        prompt = tokenizer.apply_chat_template(
            messages, add_generation_prompt=True, return_dict=True, return_tensors="pt"
        )
        ids = model.generate(**prompt, max_new_tokens=ANSWER_TOKENS_MAX, do_sample=False)
        answer = ids[0, prompt["input_ids"].shape[1] :]
        print(f"{question!r}: {tokenizer.decode(answer)!r} (data: {one['output']!r})")
        lengths.append(len(answer))
    return all(1 < length < ANSWER_TOKENS_MAX for length in lengths)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--outer", help="method.outer of the two sites; left out: its default")
    given = parser.parse_args()
    given.out.mkdir(parents=True, exist_ok=True)
    rng = random.Random(0)
    (given.out / "alpaca.json").write_text(json.dumps([row(rng) for _ in range(600)]))
    (given.out / "alpaca.toml").write_text(RECIPE)
    seed, outer = f"seed={given.seed}", [f"method.outer={given.outer}"] if given.outer else []
    two = given.out / f"two-sites-{given.outer or 'default'}-{given.seed}"
    together = launch(two, seed, *outer)
    alone = launch(given.out / f"one-site-{given.seed}", seed, *ALONE)
    stops = answers_and_stops(two / "model", [row(rng) for _ in range(3)])
    return 0 if together < alone and stops else 1


if __name__ == "__main__":
    sys.exit(main())
