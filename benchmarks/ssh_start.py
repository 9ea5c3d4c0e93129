"""The time to the first step with `launch --hosts`, and with the same steps by hand.

    python benchmarks/ssh_start.py    # as root, with openssh-server and rsync

Both ways start two sites behind real sshds, twice each. "By hand" is a script without pauses:
`gossamer prepare`, the copies side by side, and then all `gossamer start` side by side.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path
from statistics import mean

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from harnesses.ssh_hosts import ACTIVATE, FIRST_ADDRESS, SshHosts, missing, ssh_hosts

TRAIN = """
import time, torch, gossamer as gm

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with gm.join(model=model, optimizer=optimizer) as run:
    loss = model(torch.ones(1)).square().sum()
    loss.backward()
    optimizer.step()
    run.step(loss)
    print("has stepped")
    time.sleep(600)
"""


def launched(hosts: SshHosts) -> None:
    words = ["--hosts=gpu1,gpu2", "--rounds=9", *ACTIVATE, "--", "python", "train.py"]
    hosts.gossamer("launch", *words).wait_for("has stepped", times=2)


def by_hand(hosts: SshHosts) -> None:
    address = f"--coordinator={FIRST_ADDRESS}:7700"
    hosts.gossamer("prepare", "--workers=2", "--rounds=9", address, "--out=run").output()
    for name in ("gpu1", "gpu2"):
        (hosts.root / name / ".bashrc").unlink()  # plain rsync fails at its banner
    copy = "rsync train.py run/*.json {0}:{1}/{0}/"
    for each in [hosts.run("sh", "-c", copy.format(name, hosts.root)) for name in ("gpu1", "gpu2")]:
        each.output()
    start = f"cd && {ACTIVATE[1]} && python -m gossamer start"
    hosts.run("ssh", "gpu1", f"{start} coordinator.json")
    lines = {f"gpu{n + 1}": f"{start} site-{n}.json -- python train.py" for n in range(2)}
    for site in [hosts.run("ssh", name, line) for name, line in lines.items()]:
        site.wait_for("has stepped")


def main() -> None:
    if reason := missing():
        sys.exit(reason)
    times_s: dict[object, list[float]] = {launched: [], by_hand: []}
    for way in (launched, by_hand, by_hand, launched):
        with tempfile.TemporaryDirectory() as root, ssh_hosts(Path(root)) as hosts:
            (hosts.work / "train.py").write_text(TRAIN)
            began_s = time.monotonic()
            way(hosts)
            times_s[way].append(time.monotonic() - began_s)
        print(f"{way.__name__}: {times_s[way][-1]:.1f} s", flush=True)
    print(f"launched / by hand: {mean(times_s[launched]) / mean(times_s[by_hand]):.2f}")


if __name__ == "__main__":
    main()
