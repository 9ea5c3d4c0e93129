"""A regression with the default method on `SshHosts`, for runs that lose hosts.

Each example also lowers a weight of its own, its *mark*, which shows that it is in a model.
"""

import sys
from pathlib import Path

import torch
from safetensors.torch import load_file

from harnesses.polling import wait_until
from harnesses.ssh_hosts import ACTIVATE, PATIENCE_S, Command, SshHosts, put

EXAMPLES = 300
INPUTS = 16
_CODEC_BLOCK = 320  # with one mark in each, none is rounded away beside a larger value
_FAINTEST_MARK = 1e-5  # a step moves it by 0.01, and a merge divides that among the sites
_NAMESPACE = "/proc/self/ns/net"
TRAIN = f"""
import os, sys, time, torch, gossamer as gm

root, seed = sys.argv[1], int(sys.argv[2])
with open(f"{{root}}/starts", "a") as starts:
    print(os.environ["MY_HOST"], file=starts)
generator = torch.Generator().manual_seed(seed)
inputs = torch.randn({EXAMPLES}, {INPUTS}, generator=generator)
targets = inputs.sum(1) + torch.randn({EXAMPLES}, generator=generator)
inputs = torch.nn.functional.pad(inputs, (0, {_CODEC_BLOCK - INPUTS}))  # a block without marks
model = torch.nn.Linear({_CODEC_BLOCK}, 1, bias=False)
torch.nn.init.zeros_(model.weight)
model.marks = torch.nn.Parameter(torch.zeros({EXAMPLES}, {_CODEC_BLOCK}))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = gm.join(model=model, optimizer=optimizer)
loader = run.prepare(torch.utils.data.DataLoader(range({EXAMPLES})))
seen = open(f"{{root}}/seen-{{os.environ['MY_HOST']}}", "a", buffering=1)
for epoch in run.epochs(1):
    for example in loader:
        optimizer.zero_grad()
        loss = (model(inputs[example]) - targets[example]).square().sum()
        (loss + model.marks[example, -1].sum()).backward()
        optimizer.step()
        print(example.item(), file=seen)
        run.step(loss)
        time.sleep(4 if os.path.exists(f"{{root}}/slow") else 0.15)
torch.save(model.state_dict(), "own.pt")
"""


def address_of(hosts: SshHosts, name: str) -> str:
    """Return a host's name for --hosts, which unlike gpu1 needs no jump host."""
    return hosts.network.address(hosts.names.index(name))


def check_namespace(hosts: SshHosts) -> None:
    """Assert that the laptop's Python runs in the hosts' network."""
    # A warm Python is forked elsewhere, and must not dial the hosts' addresses from there.
    shows = f"import os; print(os.readlink({_NAMESPACE!r}))"
    assert str(Path(_NAMESPACE).readlink()) not in hosts.run(sys.executable, "-c", shows).output()


def launch(
    hosts: SshHosts, names: tuple[str, ...], *options: str, seed: int = 0, way: str = "--tunnel"
) -> Command:
    """Start a run, by default through tunnels, with the folder `run`."""
    check_namespace(hosts)
    put(hosts.work, {"train.py": TRAIN})
    addresses = ",".join(address_of(hosts, name) for name in names)
    words = ["launch", f"--hosts={addresses}", way, "--out=run", *ACTIVATE, *options]
    return hosts.gossamer(*words, "--", "python", "train.py", str(hosts.root), str(seed))


def remove(hosts: SshHosts, name: str) -> None:
    """Take a host away as a provider does: its connections fall silent."""
    hosts.network.cut(hosts.names.index(name))
    hosts.power_off(name)


def seen(hosts: SshHosts, name: str = "*") -> list[str]:
    """Return the examples of all steps so far, or of those of one host."""
    return [word for path in hosts.root.glob(f"seen-{name}") for word in path.read_text().split()]


def train_until(hosts: SshHosts, launcher: Command, examples: int, name: str = "*") -> None:
    wait_until(
        lambda: len(set(seen(hosts, name))) >= examples,
        launcher.log.read_text,
        running=[launcher.process],
        timeout_s=PATIENCE_S,
        pause_max_s=0.05,
    )


def loss_of(model: Path) -> float:
    """Return a model's expected loss on new data: 17 before training, and 1 at best."""
    weight = load_file(model / "model.safetensors")["weight"][0, :INPUTS]
    return 1 + (weight - torch.ones(INPUTS)).square().sum().item()


def examples_in(model: Path) -> int:
    """Return how many examples have left their marks in a model."""
    marks = load_file(model / "model.safetensors")["marks"]
    return int((marks < -_FAINTEST_MARK).sum())


def keys_on(hosts: SshHosts, name: str) -> list[str]:
    """Return what a host has of any run's tunnel key."""
    found = [str(path) for path in (hosts.root / name).rglob("tunnel-key")]
    if hosts.authorized_keys(name).exists():
        found += hosts.authorized_keys(name).read_text().splitlines()
    return found
