"""The README's commands as a new user runs them, with the newest packages.

    python tests/stress/readme_commands.py

It installs the last commit by the README's lines, in an empty home and without `constraints.txt`.
Then it runs each `gossamer` command that needs no other host.
"""

import argparse
import os
import re
import subprocess
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TRAINER = """
from datasets import Dataset
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

rows = [[1, 2, 3, 4]] * 960
data = Dataset.from_dict({"input_ids": rows, "labels": rows})
model = GPT2LMHeadModel(GPT2Config(vocab_size=5, n_positions=4, n_embd=16, n_layer=1, n_head=1))
arguments = TrainingArguments("out", num_train_epochs=1, learning_rate=0.01, report_to=[])
trainer = Trainer(model, arguments, train_dataset=data)
trainer.train()
assert trainer.evaluate(data)["eval_loss"] < 0.5  # of 1.6 at first
"""


def blocks(page: str, language: str = "") -> list[str]:
    """Return a page's blocks of code in one language."""
    found = re.findall(r"```(\w*)\n(.*?)```", (ROOT / page).read_text("utf-8"), re.DOTALL)
    return [code for name, code in found if name == language]


def run(script: str, folder: Path, variables: dict[str, str]) -> None:
    subprocess.run(["bash", "-exc", script], cwd=folder, env=variables, check=True)


def install(home: Path) -> dict[str, str]:
    """Run the README's installation, and return the variables of its environment."""
    (script,) = (block for block in blocks("README.md") if "git+URL" in block)
    variables = os.environ | {"HOME": str(home)}
    run(script.replace("git+URL", f"git+{ROOT.as_uri()}") + "pip freeze", home, variables)
    return variables | {"PATH": f"{home}/.venv/bin:{os.environ['PATH']}"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--installed", action="store_true", help="use the gossamer on the PATH")
    is_installed = parser.parse_args().installed
    lines = [line for block in blocks("README.md") for line in block.splitlines()]
    commands = [line for line in lines if line.startswith("gossamer ") and "--hosts" not in line]
    assert commands, "the README has no commands"
    loop = blocks("docs/tutorial/1-your-program.md", "python")[0]
    with tempfile.TemporaryDirectory() as home:
        variables = dict(os.environ) if is_installed else install(Path(home))
        for command in commands:
            folder = Path(tempfile.mkdtemp(dir=home))
            (folder / "train.py").write_text(TRAINER if "--attach" in command else loop)
            run(command, folder, variables)
            if command.startswith("gossamer launch"):
                assert any(folder.glob("runs/**/model/*.safetensors")), f"no model: {command}"


if __name__ == "__main__":
    main()
