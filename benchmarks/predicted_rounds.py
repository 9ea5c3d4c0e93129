"""The time of a DiLoCo round that `gossamer plan` predicts from a probe, against the measured one.

    python benchmarks/predicted_rounds.py               # all cases
    python benchmarks/predicted_rounds.py lossy relay

In each case `gossamer probe` runs on hosts that are network namespaces, `gossamer plan` gets its
file, and then the same hosts run rounds as in `long_lines.py`. It needs root, and `nft` for the
firewalls. A round is one inner step, for which a worker sleeps so that TCP begins slowly again,
and the whole of `run.step()`. The first round, in which the connections are found, does not count.
Exits with 1 if a prediction is off by more than a fifth.

    long       two sites, 800 Mbit/s and a round trip of 150 ms
    lossy      two sites, 200 Mbit/s, 100 ms, and 0.2 % of the packets lost
    relay      two sites that accept no connection, and the coordinator's machine as their relay;
               each has 100 Mbit/s, and 40 ms to the relay and back
    relay-site the same, but the relay's machine is a third site, and trains too
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from contender_worker import Setup
from contenders import Contender, Host

from gossamer.cluster.net.certs import issue
from gossamer.testing.namespaces import Hosts, distant_hosts, missing

PROBE_PORT = 7700
STEP_S = 1.0
ERROR_MAX = 0.2
GOSSAMER = [sys.executable, "-m", "gossamer"]
FIREWALL = """table inet site {
    chain input {
        type filter hook input priority 0; policy drop;
        iif lo accept
        ct state established,related accept
    }
}"""


@dataclass(frozen=True)
class Case:
    """Hosts and their links.

    Args:
        parameters: of the model, whose exchange takes several times as long as the inner step.
        sites: the hosts that train. The last `closed` of them accept no connection.
    """

    mbit: float
    round_trip_s: float
    parameters: int
    loss: float = 0.0
    sites: tuple[int, ...] = (0, 1)
    closed: int = 0

    @property
    def num_hosts(self) -> int:
        return self.sites[-1] + 1


CASES = {
    "long": Case(800, 0.15, 100_000_000),
    "lossy": Case(200, 0.1, 25_000_000, loss=0.002),
    "relay": Case(100, 0.04, 8_000_000, sites=(1, 2), closed=2),
    "relay-site": Case(100, 0.04, 8_000_000, sites=(0, 1, 2), closed=2),
}


def probe(hosts: Hosts, case: Case, folder: Path) -> Path:
    """Run `gossamer probe` on all hosts, and return worker 0's file."""
    certs = folder / "probe-certs"
    issue(certs, case.num_hosts)
    leader = f"{hosts.address(0)}:{PROBE_PORT}"
    with ExitStack() as stack:
        probes = []
        for host in range(case.num_hosts):
            command = [*hosts.inside(host), *GOSSAMER, "probe", "--certs", str(certs)]
            command += ["--listen", f"{hosts.address(host)}:{PROBE_PORT}"]
            command += ["--out", str(folder / f"links-{host}.toml"), "--index", str(host)]
            command += ["--join", leader] if host else ["--workers", str(case.num_hosts)]
            probes.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)))
            stack.callback(probes[-1].kill)
        tables = [process.communicate()[0].decode() for process in probes]
    if any(process.returncode for process in probes):
        sys.exit("the probe has failed")
    print(tables[0], end="", flush=True)
    return folder / "links-0.toml"


def predicted_s(case: Case, links: Path) -> float:
    """Return the seconds of a round according to `gossamer plan`, for sites of one process."""
    command = [*GOSSAMER, "plan", "--link", str(links), "--method", "diloco", "--json"]
    command += ["--parameters", str(case.parameters), "--tokens", "1B", "--inner-steps", "1"]
    command += ["--site=1xH100"] * len(case.sites)
    command += [] if 0 in case.sites else ["--relay", "probe"]
    for setting in (f"step_time={STEP_S}s", "payload_dtype=fp32", "checkpoint_every=0"):
        command += ["--set", setting]
    command += ["--set", "all_sites=true"]
    (row,) = json.loads(subprocess.check_output(command))["rows"]
    return float(row["round_s"])


def measured_s(hosts: Hosts, case: Case, num_rounds: int) -> list[float]:
    """Return the seconds of real rounds, without the first."""
    server, *sites = (Host(hosts.address(host), hosts.inside(host)) for host in (0, *case.sites))
    setup = Setup("gossamer", case.parameters, len(sites), has_tls=True)
    with ExitStack() as stack:
        run = Contender(stack, setup, hosts=sites, server=server)
        run.wait_until_ready()
        run.round()
        return [STEP_S + run.round(STEP_S)["pause_s"] for _ in range(num_rounds)]


def error_of(name: str, num_rounds: int) -> float:
    """Run one case, print its figures, and return the prediction's relative error."""
    case = CASES[name]
    line = distant_hosts(
        case.num_hosts, mbit=case.mbit, round_trip_s=case.round_trip_s, loss=case.loss
    )
    with line as hosts, tempfile.TemporaryDirectory() as folder:
        for host in range(case.num_hosts - case.closed, case.num_hosts):
            subprocess.run(
                [*hosts.inside(host), "nft", "-f", "-"], input=FIREWALL, text=True, check=True
            )
        predicted = predicted_s(case, probe(hosts, case, Path(folder)))
        seconds = measured_s(hosts, case, num_rounds)
    measured = statistics.median(seconds)
    error = predicted / measured - 1
    print(f"{name}: predicted {predicted:.2f} s, measured {measured:.2f} s: {error:+.0%}")
    rounds = ", ".join(f"{each:.2f}" for each in seconds)
    print(f"  rounds took {rounds} s; load {os.getloadavg()[0]:.1f}", flush=True)
    return error


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--rounds", type=int, default=5, help="that count")
    arguments = parser.parse_args()
    names = arguments.cases or list(CASES)
    if unknown := [name for name in names if name not in CASES]:
        parser.error(f"no case {unknown[0]!r}; there are {', '.join(CASES)}")
    if (reason := missing()) is not None:
        sys.exit(f"skipped: {reason}")
    if any(CASES[name].closed for name in names) and not shutil.which("nft"):
        sys.exit("skipped: needs `nft` (nftables)")
    errors = [error_of(name, arguments.rounds) for name in names]
    sys.exit(max(map(abs, errors)) > ERROR_MAX)


if __name__ == "__main__":
    main()
