"""Three sites, one of them closed, train from one copied file and one command each.

    python tests/stress/site_files.py     # as root, with nftables

Each machine is a network namespace with a folder of its own. The commands are those that
`gossamer prepare` prints, except that site 0 runs two ranks under torchrun. The same train.py runs
Decoupled DiLoCo with a syncer at each site, and then GASLoC; a rank of site 0 crashes once in each.

All commands must end with 0, even when they are run again. The sites must have the same trained
model, and no pair may be relayed. The exit status is 1 if a check fails; the logs are then kept.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import torch
from closed_sites import Failed, Sites, require, wait_until
from safetensors.torch import load_file

from gossamer.testing.namespaces import HUB_ADDRESS, missing, shaped_hosts

METHODS = (
    "decoupled_diloco:inner_steps=10,outer=auto,syncers=3,syncers_divide=learners,codec=int4",
    "gasloc:inner_steps=10,outer=auto",
)
HOSTS = {"site-0": 0, "site-1": 1, "site-2": 2, "coordinator": None}  # in the order of their start
CLOSED = 2
ROUNDS = 40
TRAIN = """
import os, time, torch, gossamer as gm

model = trained = torch.nn.Linear(32, 32)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    trained = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with gm.join(model=model, optimizer=optimizer) as run:
    print("training from round", run.rounds_completed)
    while not run.over:
        if os.environ.get("RANK") == "1" and os.path.exists("crash"):
            os.remove("crash")
            raise RuntimeError("a bad batch")
        time.sleep(0.05 if os.path.exists("../hurry") else 0.5)
        batch = torch.randn(64, 32)
        optimizer.zero_grad()
        loss = (trained(batch) - batch).square().mean()
        loss.backward()
        optimizer.step()
        run.step(loss, num_samples=len(batch))
if "RANK" in os.environ:
    torch.distributed.destroy_process_group()
"""


def output_of(sites: Sites, machine: str, line: str) -> str:
    """Run a line in a machine's shell. Raises `Failed`."""
    host = HOSTS[machine]
    inside = sites.hosts.hub if host is None else sites.hosts.inside(host)
    command, folder = [*inside, "sh", "-c", line], sites.folder / machine
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    require(done.returncode == 0, f"{line}: {done.stderr}")
    return done.stdout


def start_all(sites: Sites, method: str) -> None:
    for name in HOSTS:
        (sites.folder / name).mkdir()
        (sites.folder / name / "train.py").write_text(TRAIN)
    run = f"--method {method} --workers 3 --rounds {ROUNDS} --coordinator {HUB_ADDRESS}:7700"
    printed = output_of(sites, "coordinator", f"gossamer prepare {run} --out my-run").splitlines()
    for name, host in HOSTS.items():
        shutil.copy(sites.folder / f"coordinator/my-run/{name}.json", sites.folder / name)
        line = next(line.strip() for line in printed if f"start {name}.json" in line)
        if host == 0:
            line = line.replace("-- python", "-- torchrun --nproc-per-node 2")
        print(f"  {line}", flush=True)
        sites.start(name, host, "sh", "-c", f"cd {name} && exec {line}")


def await_ends(sites: Sites) -> None:
    for name, process in sites.processes.items():
        wait_until(lambda: process.poll() is not None, f"the end of {name}")  # noqa: B023
        require(process.returncode == 0, f"{name} has exit code {process.returncode}")


def check(sites: Sites, method: str) -> str:
    """Run a method, and return what was found. Raises `Failed`."""
    sites.filter(CLOSED, "input", "drop")
    start_all(sites, method)
    names = list(HOSTS)[:-1]
    wait_until(lambda: any(sites.folder.glob("site-0/runs/*/worker-*/round-*3")), "round 3")
    status = json.loads(output_of(sites, "site-2", "gossamer status site-2.json --json"))
    paths = {pair["path"] for pair in status["pairs"]}
    require(paths and "relayed" not in paths, f"the pairs' paths are {paths}")
    (sites.folder / "site-0/crash").touch()
    wait_until(lambda: sites.log("site-0").count("training from") == 4, "the return of site 0")
    (sites.folder / "hurry").touch()
    await_ends(sites)
    weights = []
    for index, name in enumerate(names):
        log = sites.log(name)
        require(("cannot connect" in log) == (index == CLOSED), f"{name} is wrongly open or closed")
        syncer = "".join(path.read_text() for path in (sites.folder / name).rglob("syncer-*.log"))
        require((f"syncer {index} is done" in syncer) == ("syncers" in method), f"{name}'s syncer")
        require(log.count("has died") == (index == 0), f"{name} has other restarts than expected")
        output_of(sites, name, log.splitlines()[-1].partition("with: ")[2])
        (model,) = sites.folder.glob(f"{name}/runs/*/export/*.safetensors")
        weights.append(load_file(model)["weight"])
    require(all(torch.equal(weights[0], other) for other in weights), "the sites' models differ")
    error = float((weights[0] - torch.eye(32)).abs().max())
    require(error < 0.05, f"the model is {error:.2g} away from the solution")
    for name in HOSTS:
        sites.restart(name)
    await_ends(sites)
    return f"one model, within {error:.1e} of the solution; paths: {', '.join(sorted(paths))}"


def main() -> None:
    if why := missing() or (not shutil.which("nft") and "needs nft"):
        sys.exit(why)
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"  # the machine's name has no address in a namespace
    root = Path(tempfile.mkdtemp(prefix="site-files-"))
    for method in METHODS:
        print(method, flush=True)
        folder, began_s = root / method.partition(":")[0], time.monotonic()
        folder.mkdir()
        try:
            with shaped_hosts(3, mbit=100) as hosts, ExitStack() as stack:
                found = check(Sites(hosts, folder, stack), method)
        except Failed as error:
            sys.exit(f"  FAILED: {error}; see {folder}")
        print(f"  ok: {found} ({time.monotonic() - began_s:.0f} s)", flush=True)
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
