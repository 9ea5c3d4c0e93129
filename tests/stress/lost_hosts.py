"""A run of `launch --hosts --tunnel` outlives each of three hosts, whenever that is lost.

    python tests/stress/lost_hosts.py [CASE ...]    # as root, with openssh-server and rsync

A case of the matrix is HOST-MOMENT-WHO, such as gpu1-late-watched; `--list` prints all cases. A
watched run gets no command, and an unwatched one a single `--resume`. Each must have all examples
in its model, and leave no key on a host that answers. Its loss may exceed the mean of five
undisturbed runs by at most three of their standard deviations. The files of a failed case are kept.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from functools import partial
from itertools import product
from multiprocessing.pool import ThreadPool
from pathlib import Path
from statistics import mean, stdev

from gossamer.launch.ssh.record import HostsRecord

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
from harnesses.ssh_hosts import NAMES, PATIENCE_S, SSHD, SshHosts, missing, ssh_hosts

DEADLINE = "--set=network.deadline=20s"
MOMENTS = {"early": EXAMPLES // 10, "late": EXAMPLES * 8 // 10, "last_merge": EXAMPLES}
OF_REPORTS = ("bokeh.resources",)  # which each launcher would import
SEEDS = range(5)


def undisturbed(seed: int, hosts: SshHosts) -> None:
    launch(hosts, NAMES, DEADLINE, seed=seed).output()


def lose(name: str, moment: str, who: str, hosts: SshHosts) -> None:
    launcher = launch(hosts, NAMES, DEADLINE)
    train_until(hosts, launcher, MOMENTS[moment])
    remove(hosts, name)
    if who == "unwatched":
        hosts.power_off("laptop")
        launcher = hosts.gossamer("launch", "--resume=run")
    launcher.output()


def returning(hosts: SshHosts) -> None:
    """Two launchers watch while the first host is cut off, trains on by itself, and returns."""
    first = launch(hosts, NAMES, DEADLINE)
    train_until(hosts, first, EXAMPLES // 10)
    (hosts.root / "slow").touch()
    former_key = HostsRecord.read(hosts.work / "run").public_key
    second = hosts.gossamer("launch", "--resume=run")
    second.wait_for("Ctrl-C stops it")
    hosts.network.cut(0)
    first.wait_for("Ctrl-C stops it", times=2)
    hosts.network.restore(0)
    wait_until(lambda: any(hosts.root.glob("gpu1/*/*/*/superseded/site-0")), timeout_s=PATIENCE_S)
    train_until(hosts, first, len(set(seen(hosts, "gpu1"))) + 3, "gpu1")
    assert former_key not in hosts.authorized_keys("gpu1").read_text()
    (hosts.root / "slow").unlink()
    assert (first.output() + second.output()).count("moving the coordinator") == 1


def second_loss(hosts: SshHosts) -> None:
    """The host that the coordinator moves to is lost during the move."""
    launcher = launch(hosts, NAMES, DEADLINE)
    train_until(hosts, launcher, EXAMPLES // 2)
    remove(hosts, "gpu1")
    launcher.wait_for("moving the coordinator")
    remove(hosts, "gpu2")
    launcher.output()


def offline_laptop(hosts: SshHosts) -> None:
    """The laptop reaches no host for four deadlines, and then only the others for as long."""
    launcher = launch(hosts, NAMES, DEADLINE)
    train_until(hosts, launcher, EXAMPLES // 10)
    (hosts.root / "slow").touch()
    for index in range(3):
        hosts.hide_from_laptop(index)
    launcher.wait_for("The launcher keeps trying", times=3)
    for indices in ((1, 2), (0,)):
        time.sleep(80)
        for index in indices:
            hosts.show_to_laptop(index)
    (hosts.root / "slow").unlink()
    assert "do not reach it either" not in launcher.output()


def full_disk(hosts: SshHosts) -> None:
    """The first host's disk fills up for good."""
    disk = hosts.root / "gpu1/gossamer-runs"
    disk.mkdir()
    subprocess.run(["mount", "-ttmpfs", "-osize=100m", "tmpfs", disk], check=True)
    try:
        hosts.power_off("gpu1")
        hosts.boot("gpu1")  # or its sshd may not see the mount
        launcher = launch(hosts, NAMES, DEADLINE)
        train_until(hosts, launcher, EXAMPLES // 2)
        fills = 'while :; do cat /dev/zero >>"$0" 2>/dev/null; sleep 0.2; done'
        filler = hosts.run("sh", "-c", fills, str(disk / "filler"))
        launcher.output()
        filler.process.kill()
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


def only_bucket(hosts: SshHosts) -> None:
    """All hosts are lost, and a new one continues from the bucket."""
    bucket = hosts.root / "bucket"
    launcher = launch(hosts, NAMES[:2], DEADLINE, f"--bucket=file://{bucket}")
    train_until(hosts, launcher, EXAMPLES * 2 // 3)
    for name in ("laptop", "gpu1", "gpu2"):
        hosts.power_off(name)
    hosts.gossamer("launch", "--resume=run", f"--hosts={address_of(hosts, 'gpu3')}").output()
    assert len(seen(hosts, "gpu3")) < EXAMPLES * 2 // 3


def replaced(kept: tuple[str, ...], hosts: SshHosts) -> None:
    """A stopped run on gpu1 and gpu2 goes on with gpu3 in place of the first, or of both."""
    launcher = launch(hosts, NAMES[:2], DEADLINE)
    train_until(hosts, launcher, EXAMPLES // 3)
    hosts.gossamer("stop", "run").output()
    names = ",".join(address_of(hosts, name) for name in ("gpu3", *kept))
    output = hosts.gossamer("launch", "--resume=run", f"--hosts={names}").output()
    assert output.count("without checkpoints") == 1 + len(kept)  # of the coordinator and a site
    # Only merges that the remaining checkpoints lack are trained again, and not the first third.
    assert len(seen(hosts)) - EXAMPLES < EXAMPLES // 4


def all_cases() -> dict[str, Callable[[SshHosts], None]]:
    cases = {f"undisturbed-{seed}": partial(undisturbed, seed) for seed in SEEDS}
    for words in product(NAMES, MOMENTS, ("watched", "unwatched")):
        cases["-".join(words)] = partial(lose, *words)
    cases["replaced_first"] = partial(replaced, ("gpu2",))
    cases["replaced_all"] = partial(replaced, ())
    others = (returning, second_loss, offline_laptop, full_disk, only_bucket)
    return cases | {case.__name__: case for case in others}


def run_case(name: str) -> float:
    """Run and check a case, and return its loss."""
    root = Path(tempfile.mkdtemp(prefix="lost-hosts-"))
    print(f"{name}: in {root}", flush=True)
    with ssh_hosts(root) as hosts:
        hosts.rent(Path(sys.executable).parent)
        all_cases()[name](hosts)
        loss = loss_of(hosts.work / "run/model")
        examples = examples_in(hosts.work / "run/model")
        counts = f"{examples} examples in the model, after {len(seen(hosts))} steps"
        print(f"{name}: loss {loss:.3f}, {counts}", flush=True)
        assert examples == EXAMPLES
        assert (hosts.work / "run/files/own.pt").exists()
        for host in NAMES:
            left = str(hosts.processes(host))
            assert "train.py" not in left
            assert SSHD not in left or not keys_on(hosts, host)
    shutil.rmtree(root)
    return loss


def try_case(name: str) -> float | None:
    """Return a case's loss; None if it fails, which must not hide the other cases."""
    try:
        return run_case(name)
    except AssertionError:
        print(f"{name}: FAILED\n{traceback.format_exc()}", flush=True)
        return None


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("cases", nargs="*", default=list(all_cases()))
    parser.add_argument("--list", action="store_true", help="print the cases")
    parser.add_argument("--jobs", type=int, default=3, help="cases at a time; they mostly wait")
    given = parser.parse_args()
    if given.list:
        print(*all_cases(), sep="\n")
        return
    if unknown := set(given.cases) - set(all_cases()):
        parser.error(f"no case is named {min(unknown)}; see --list")
    if reason := missing():
        sys.exit(reason)
    with warm_python.also_importing(*OF_REPORTS) as python, ThreadPool(given.jobs) as pool:
        sys.executable = python
        losses = dict(zip(given.cases, pool.imap(try_case, given.cases), strict=True))
    if failed := [name for name, loss in losses.items() if loss is None]:
        sys.exit(f"failed: {', '.join(failed)}")
    usual = [loss for name, loss in losses.items() if name.startswith("undisturbed")]
    if len(usual) < len(SEEDS):
        print("the losses were not judged, as that needs all undisturbed cases")
        return
    # Not their maximum: by chance alone, one of so many other cases would usually exceed it.
    bound = mean(usual) + 3 * stdev(usual)
    if worse := [name for name, loss in losses.items() if loss > bound]:
        sys.exit(f"a loss above {bound:.3f}: {', '.join(worse)}")


if __name__ == "__main__":
    main()
