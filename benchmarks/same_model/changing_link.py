"""Two real sites with spread syncers, whose link becomes five times slower and then recovers.

Prints the first syncer's merges in each period, and each site's final error and sum of weights.
Sites are network namespaces, so this needs root.
"""

import os
import re
import sys
import tempfile
import threading
import time
from pathlib import Path

import torch
from launched import run_commands, site_commands

import gossamer as gm
from gossamer.testing.namespaces import Hosts, shaped_hosts

WIDTH = 1400
STEP_S = 0.3
PERIOD_S = 30
MBITS = (0.8, 0.16, 0.16, 0.16, 0.8, 0.8, 0.8)  # in each period
MTU = 1500
PULL = re.compile(r"pull of fragment 0, step \d+: (\w+).* takes (\S+) s")


def site() -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(WIDTH, WIDTH)
    examples = torch.randn(64, WIDTH)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    run = gm.join(model=model, optimizer=optimizer)
    for _ in run.steps(round((len(MBITS) + 1) * PERIOD_S / STEP_S)):
        end_s = time.monotonic() + STEP_S
        inputs = examples[torch.randint(len(examples), [2])]
        loss = (model(inputs) - inputs).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(max(0, end_s - time.monotonic()))
        run.step(loss, num_samples=2)
    error = (model(examples) - examples).square().mean().item()
    print(f"result: error {error:.2g}, sum {model.weight.double().sum().item()}")


def change_link(hosts: Hosts, log: Path) -> None:
    while not PULL.search(log.read_text()):
        time.sleep(1)
    with log.open() as lines:
        for mbit in MBITS:
            hosts.set_rate(1, mbit, mtu=MTU)
            time.sleep(PERIOD_S)
            pulls = PULL.findall(lines.read())
            dense = sum(kind == "dense" for kind, _ in pulls)
            times = " ".join(seconds for _, seconds in pulls)
            print(f"{mbit} Mbit/s: {dense} dense, {len(pulls) - dense} partial; dense s: {times}")


def main() -> None:
    os.environ["GOSSAMER_LOG"] = "debug"
    folder = Path(tempfile.mkdtemp(prefix="changing-link-"))
    print(f"the run's files are in {folder}", file=sys.stderr)
    log = folder / "log"
    log.touch()
    programs = [[sys.executable, str(Path(__file__).resolve()), "site"]] * 2
    spread = "--set method.syncers=2 --set method.syncers_at=sites"
    with shaped_hosts(2, mbit=MBITS[0], mtu=MTU) as hosts:
        threading.Thread(target=change_link, args=(hosts, log), daemon=True).start()
        run_commands(hosts, site_commands(hosts, programs, folder, settings=spread), folder)
    print(*re.findall("result: .*", log.read_text()), sep="\n")


if __name__ == "__main__":
    if sys.argv[1:] == ["site"]:
        site()
    else:
        main()
