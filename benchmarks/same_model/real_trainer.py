"""An unedited Trainer on four real sites with slow links, or alone.

    SAME_MODEL_DATA=FOLDER python benchmarks/same_model/real_trainer.py default sparseloco alone

Sites are network namespaces, so this needs root. Their links carry as many bits for each value and
step as those of the job. `--source` runs another release's `src` folder.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import tempfile
from pathlib import Path

import task_data
import torch
import trainer_program
import transformers
from jobs import JOBS
from launched import PORT, run_commands, site_commands

from gossamer.testing.namespaces import shaped_hosts

SETTINGS = {"alone": "", "default": "", "sparseloco": "--method sparseloco:inner_steps=15"}
MODEL = "sentence-transformers/paraphrase-MiniLM-L3-v2"  # with the tokenizer of `MINILM`
MTU = 1500
JOB_BY_LINK = {"1Gbit/s": JOBS["C"], "200Mbit/s": JOBS["F"]}


def write_task(folder: Path, steps: int, seed: int) -> int:
    """Write the program's model and data, and return the number of parameters.

    The vocabulary has only the data's tokens, as the others would take half of the CPU time.
    """
    count = steps * trainer_program.BATCH
    tokens, labels = task_data.labelled_queries(task_data.MINILM, count)
    used, tokens = tokens.unique(return_inverse=True)
    examples = [
        {"input_ids": row.tolist(), "attention_mask": row.sign().tolist(), "label": int(label)}
        for row, label in zip(tokens, labels, strict=True)
    ]
    data = {"train": examples[:count], "test": examples[count:]}
    (folder / "data.json").write_text(json.dumps(data))
    torch.manual_seed(seed)
    model = transformers.BertForSequenceClassification.from_pretrained(
        MODEL, num_labels=task_data.INTENTS
    )
    rows = model.get_input_embeddings().weight.data[used]
    model.resize_token_embeddings(len(used)).weight.data.copy_(rows)
    model.save_pretrained(folder / "model")
    return int(model.num_parameters())


def measure(name: str, options: argparse.Namespace) -> list[dict[str, float]]:
    """Return each site's held-out loss, and its seconds from its first step to the final model."""
    job = JOB_BY_LINK[options.link]
    folder = Path(tempfile.mkdtemp(prefix="real-trainer-"))
    size = write_task(folder, options.steps, options.seed) / job.parameters
    mbit = job.bits_per_s / 1e6 * size * job.step_s / options.batch_s
    print(f"links have {mbit:.3f} Mbit/s; the run's files are in {folder}", file=sys.stderr)

    def program(site: int) -> list[str]:
        given = options.batch_s, options.learning_rate, options.seed, f"score-{site}.json"
        return [sys.executable, trainer_program.__file__, json.dumps(given)]

    with shaped_hosts(job.sites, mbit=mbit, mtu=MTU) as hosts:
        for host in range(job.sites):
            hosts.exempt(host, PORT)  # the coordinator's traffic does not shrink with the model
        lines = [(0, program(0))]
        if name != "alone":
            programs = [program(site) for site in range(job.sites)]
            lines = site_commands(hosts, programs, folder, settings=SETTINGS[name], attaches=True)
        run_commands(hosts, lines, folder)
    if re.search(r"\d: path relay", (folder / "log").read_text()):
        sys.exit("a site has used the coordinator's relay, which is not shaped; repeat the run")
    return [json.loads(path.read_text()) for path in sorted(folder.glob("score-*.json"))]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("runs", nargs="+", choices=SETTINGS)
    parser.add_argument("--link", choices=JOB_BY_LINK, default="200Mbit/s")
    parser.add_argument("--steps", type=int, default=160)
    parser.add_argument("--batch-s", type=float, default=3.2, help="a whole batch's seconds")
    parser.add_argument("--learning-rate", type=float, default=2e-3)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--source", type=Path)
    options = parser.parse_args()
    os.environ["GOSSAMER_LOG"] = "debug"
    if options.source:
        os.environ["PYTHONPATH"] = str(options.source.resolve())
    for name in options.runs:
        print(name, json.dumps(measure(name, options)), flush=True)


if __name__ == "__main__":
    main()
