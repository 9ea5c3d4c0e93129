"""Four hosts with only SSH open share the merging by default, and the run outlives each of them.

    python tests/stress/shared_merging.py [CASE ...]    # as root, with openssh-server and rsync

Each case must have all examples in its model, and leave no key on a host that answers. The files of
a failed case are kept.
"""

import argparse
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from itertools import product
from os.path import getmtime
from pathlib import Path
from statistics import mean

sys.path.insert(0, str(Path(__file__).parents[1]))
from harnesses import warm_python
from harnesses.lost_hosts import (
    EXAMPLES,
    address_of,
    examples_in,
    keys_on,
    launch,
    loss_of,
    remove,
    seen,
    train_until,
)
from harnesses.polling import wait_until
from harnesses.ssh_hosts import FOUR_NAMES, PATIENCE_S, SSHD, SshHosts, missing, ssh_hosts

DEADLINE = "--set=network.deadline=30s"
LOAD_MAX = 1.5  # of a link, over the mean


def carried_bytes(hosts: SshHosts) -> list[int]:
    """Return what each host has sent and received so far."""
    counters = [f"/sys/class/net/eth0/statistics/{way}_bytes" for way in ("rx", "tx")]
    commands = ([*hosts.network.inside(index), "cat", *counters] for index in range(4))
    return [sum(map(int, subprocess.check_output(words).split())) for words in commands]


def starts_on(hosts: SshHosts, name: str) -> int:
    return (hosts.root / "starts").read_text().split().count(name)


def links(hosts: SshHosts) -> None:
    """No link carries much more than the others, from the first step to the last."""
    launcher = launch(hosts, FOUR_NAMES, DEADLINE)
    train_until(hosts, launcher, 1)
    before = carried_bytes(hosts)
    train_until(hosts, launcher, EXAMPLES)
    carried = [now - then for now, then in zip(carried_bytes(hosts), before, strict=True)]
    load = max(carried) / mean(carried)
    print(f"MB: {[round(each / 1e6, 1) for each in carried]}; at most {load:.2f} times the mean")
    launcher.output()
    assert load <= LOAD_MAX


def lose(name: str, hosts: SshHosts) -> None:
    """Only the loss of the first host restarts the others."""
    launcher = launch(hosts, FOUR_NAMES, DEADLINE)
    train_until(hosts, launcher, EXAMPLES // 3)
    remove(hosts, name)
    if name != FOUR_NAMES[0]:
        (hosts.root / "slow").touch()  # or the steps would end before the loss is noticed
        launcher.wait_for("training without")
        (hosts.root / "slow").unlink()
    launcher.output()
    starts = {starts_on(hosts, other) for other in FOUR_NAMES if other != name}
    assert starts == ({2} if name == FOUR_NAMES[0] else {1})


def parted(hosts: SshHosts) -> None:
    """Two hosts never reach each other, and two others lose their way in mid-run."""
    hosts.network.part(1, 2)
    launcher = launch(hosts, FOUR_NAMES, DEADLINE)
    train_until(hosts, launcher, EXAMPLES // 3)
    hosts.network.part(1, 3)
    launcher.output()
    assert {starts_on(hosts, name) for name in FOUR_NAMES} == {1}


def no_forwarding(hosts: SshHosts) -> None:
    """One host's sshd admits the run's key, but forwards nothing."""
    hosts.power_off("gpu4")
    hosts.boot("gpu4", "AllowTcpForwarding=no")
    assert "the sshd refuses to forward" in launch(hosts, FOUR_NAMES, DEADLINE).output()


def closed(hosts: SshHosts) -> None:
    """Without tunnels, hosts that reach only the coordinator's port leave the merging to it."""
    for index, end in product(range(4), ("dport", "sport")):
        rule = f"ip rule add ipproto tcp {end} 7700 pref 1"
        subprocess.run([*hosts.network.inside(index), *rule.split()], check=True)
    launcher = launch(hosts, FOUR_NAMES, DEADLINE, way="--listen=7700")
    train_until(hosts, launcher, EXAMPLES // 10)
    (hosts.root / "slow").touch()
    launcher.wait_for(f"{address_of(hosts, 'gpu1')} 100%")
    (hosts.root / "slow").unlink()
    launcher.output()


def fewer_hosts(hosts: SshHosts) -> None:
    """A stopped run resumes without its first and its last host."""
    launcher = launch(hosts, FOUR_NAMES, DEADLINE, "--rate=100Mbit/s", "--set=method.inner_steps=8")
    train_until(hosts, launcher, EXAMPLES // 10)
    launcher.process.send_signal(signal.SIGINT)
    assert "the run is saved on its hosts" in launcher.output(130)
    assert not any(keys_on(hosts, name) for name in FOUR_NAMES)
    addresses = ",".join(address_of(hosts, name) for name in FOUR_NAMES[1:3])
    hosts.gossamer("launch", "--resume=run", f"--hosts={addresses}").output()


def reboot_and_growth(hosts: SshHosts) -> None:
    """A host that reboots and one that is added get tunnels to their syncers."""
    launcher = launch(hosts, FOUR_NAMES[:3], DEADLINE)
    train_until(hosts, launcher, EXAMPLES // 10)
    (hosts.root / "slow").touch()
    hosts.power_off("gpu3")
    hosts.boot("gpu3")
    train_until(hosts, launcher, len(set(seen(hosts, "gpu3"))) + 1, "gpu3")
    hosts.power_off("laptop")
    addresses = ",".join(address_of(hosts, name) for name in FOUR_NAMES)
    launcher = hosts.gossamer("launch", "--resume=run", f"--hosts={addresses}")
    train_until(hosts, launcher, 1, "gpu4")
    forwards = "gpu[234]/gossamer-runs/*/*/site-*/forwards/syncer-*.bulk"
    wait_until(lambda: len(list(hosts.root.glob(forwards))) == 3 * 2, timeout_s=PATIENCE_S)
    (hosts.root / "slow").unlink()
    launcher.output()
    assert [starts_on(hosts, name) for name in FOUR_NAMES] == [1, 1, 2, 1]


CASES: dict[str, Callable[[SshHosts], None]] = {
    **{case.__name__: case for case in (links, parted, no_forwarding, closed)},
    **{case.__name__: case for case in (fewer_hosts, reboot_and_growth)},
    **{f"lose-{name}": partial(lose, name) for name in FOUR_NAMES},
}


def run_case(name: str) -> None:
    root = Path(tempfile.mkdtemp(prefix="shared-merging-"))
    print(f"{name}: in {root}", flush=True)
    with ssh_hosts(root, FOUR_NAMES) as hosts:
        hosts.rent(Path(sys.executable).parent)
        CASES[name](hosts)
        print(
            *(log.read_text() for log in sorted(root.glob("command-*.log"), key=getmtime)), sep=""
        )
        model = hosts.work / "run/model"
        print(f"{name}: loss {loss_of(model):.3f}, {examples_in(model)} examples", flush=True)
        assert examples_in(model) == EXAMPLES
        for host in FOUR_NAMES:
            left = str(hosts.processes(host))
            assert "train.py" not in left and "ssh -F" not in left
            assert SSHD not in left or not keys_on(hosts, host)
    shutil.rmtree(root)


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("cases", nargs="*", default=list(CASES), help=", ".join(CASES))
    names = parser.parse_args().cases
    if unknown := set(names) - set(CASES):
        parser.error(f"no case is named {min(unknown)}; see --help")
    if reason := missing():
        sys.exit(reason)
    with warm_python.also_importing("bokeh.embed", "bokeh.plotting") as python:
        sys.executable = python
        for name in names:
            run_case(name)


if __name__ == "__main__":
    main()
