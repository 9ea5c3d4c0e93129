"""The README's first command on three hosts that have only Python 3.12, sshd and rsync.

    python tests/stress/first_command.py    # as root, with openssh-server, rsync and micromamba

The hosts reach only each other. In place of the internet, their settings of pip and uv name a local
folder with packages and a Python, which this script downloads into build/ (3 GB; the hosts need
20 GB more). The command runs twice. Each run must bring back a trained model, and the second must
install nothing. With --plan, `gossamer plan` comes first, and neither run may install anything.
"""

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
from transformers import GPT2LMHeadModel

sys.path.insert(0, str(Path(__file__).parents[1]))
from gossamer.launch.ssh.connection import python_search
from gossamer.launch.ssh.supplies import own_wheel
from harnesses.python_mirror import put_python_mirror
from harnesses.ssh_hosts import NAMES, SshHosts, missing, put, ssh_hosts

ROOT = Path(__file__).resolve().parents[2]
REQUIREMENTS = ["transformers", "accelerate", "datasets"]
ROW = [1, 2, 3, 4]
TRAINER = f"""
from datasets import Dataset
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

rows = [{ROW}] * 2400
data = Dataset.from_dict({{"input_ids": rows, "labels": rows}})
model = GPT2LMHeadModel(GPT2Config(vocab_size=5, n_positions=4, n_embd=16, n_layer=1, n_head=1))
arguments = TrainingArguments("out", num_train_epochs=1, learning_rate=0.01, report_to=[])
Trainer(model, arguments, train_dataset=data).train()
"""
LOSS_MAX = 0.2  # of 1.6 at first


def conda_python(build: Path, version: str) -> Path:
    prefix = build / f"python-{version}"
    if not (prefix / "bin/python3").exists():
        words = ["create", "-qy", "-p", prefix, "--override-channels", "-c", "conda-forge"]
        subprocess.run(["micromamba", *words, f"python={version}"], check=True)
    return prefix


def download(build: Path) -> dict[str, str]:
    """Fill the folder of packages; return the files in a host's home that name it."""
    packages = build / "packages"
    wanted = [*own_wheel.requirements(["cluster"]), *REQUIREMENTS, "uv"]
    words = ["download", "-q", "-d", packages, "-c", ROOT / "constraints.txt", *wanted]
    subprocess.run([sys.executable, "-m", "pip", *words], check=True)
    prefix = conda_python(build, python_search.OLDEST)
    version = subprocess.check_output([prefix / "bin/python3", "-V"], text=True).split()[1]
    pythons = put_python_mirror(packages, prefix, version)
    return {
        ".config/pip/pip.conf": f"[global]\nno-index = true\nfind-links = {packages}\n",
        ".config/uv/uv.toml": f'python-downloads-json-url = "{pythons}"\n',
    }


def this_machines_tools() -> list[Path]:
    """Return the programs by which the hosts, which see this machine's files, would do better."""
    names = [f"python{version}" for version in python_search.VERSIONS]
    names += ["uv", "conda", "mamba", "micromamba"]
    folders = ("/usr/local/bin", "/usr/bin", "/opt/conda/bin")
    paths = [Path(sys.executable), *(Path(folder, name) for folder in folders for name in names)]
    return list({path.resolve() for path in paths if path.exists()})


def first_command() -> list[str]:
    line = re.findall(r"^gossamer .*", (ROOT / "README.md").read_text("utf-8"), re.MULTILINE)[0]
    words = shlex.split(line)[1:]
    words[words.index("--hosts") + 1] = ",".join(NAMES)
    return words


def plan(hosts: SshHosts) -> str:
    output = hosts.gossamer("plan", *first_command()[1:]).output()
    print(output)
    assert shlex.join(first_command()) in output.splitlines()[-1]
    assert not (hosts.work / "runs").exists()
    return output


def launch(hosts: SshHosts, number: int) -> str:
    began_s = time.monotonic()
    output = hosts.gossamer(*first_command()).output()
    minutes = (time.monotonic() - began_s) / 60
    print(output)
    (folder,) = hosts.work.glob(f"runs/*-{number}/model")
    row = torch.tensor([ROW])
    loss = GPT2LMHeadModel.from_pretrained(folder)(row, labels=row).loss.item()
    print(f"launch {number}: {minutes:.1f} min, loss {loss:.3f}", flush=True)
    assert loss < LOSS_MAX
    return output


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--build", type=Path, default=ROOT / "build/first-command")
    parser.add_argument("--plan", action="store_true", help="begin with the plan that measures")
    options = parser.parse_args()
    build = options.build.absolute()
    if reason := missing() or (None if shutil.which("micromamba") else "needs micromamba"):
        sys.exit(reason)
    settings = download(build)
    old_python = conda_python(build, "3.12") / "bin"
    with tempfile.TemporaryDirectory() as root, ssh_hosts(Path(root)) as hosts:
        hosts.hidden = this_machines_tools()
        hosts.environment |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(build / "packages")}
        for name in NAMES:
            path = f"export PATH={shlex.quote(str(old_python))}:{os.defpath}\n"
            put(hosts.root / name, settings | {".bashrc": path, ".profile": path})
            hosts.power_off(name)
            hosts.boot(name)
        put(hosts.work, {"train.py": TRAINER, "requirements.txt": "\n".join(REQUIREMENTS)})
        outputs = [plan(hosts)] if options.plan else []
        first, *later = [*outputs, launch(hosts, 1), launch(hosts, 2)]
        for name in NAMES:
            assert re.search(rf"{name}: has Python 3\.12\S*; .* a uv from this machine", first)
            assert all(f"{name}: reusing its environment" in output for output in later)
            assert len(list(hosts.root.glob(f"{name}/gossamer-runs/*/environments/*/bin"))) == 1
        assert not any("installing" in output for output in later)


if __name__ == "__main__":
    main()
