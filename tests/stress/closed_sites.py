"""The four systems between sites that accept no connection; the relay and a site are killed.

    python tests/stress/closed_sites.py [METHOD ...]     # as root, with nftables and tinyproxy

Each host is a network namespace. Worker 0's site accepts no connection. Worker 1's accepts none
either, and reaches only an HTTP proxy, which lets only port 443 through. Worker 2's is open.
`decoupled_diloco` has one syncer at worker 0's site and one at worker 2's.

The workers are programs with `gm.join`, and this script tells them how far to train:

1. The coordinator is the relay. What it passes on must be no more than the traffic of worker 1,
   which is in all relayed pairs.
2. The coordinator is killed in a transfer, and started again.
3. `gossamer relay` takes over on another host, is killed in a transfer, and is started again.
4. Worker 1 is killed, and returns with worker 0 or the syncers as its donor.

A synchronous method must end with the same bits as in a second run, on direct links, in which only
the worker is killed. With syncers, each worker must be in a merge after its return. The exit status
is 1 if a check fails; the logs are then kept.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.net.certs import issue
from gossamer.testing.namespaces import HUB_ADDRESS, Hosts, missing, shaped_hosts

CLOSED, PROXIED, OPEN, PROXY, RELAY = range(5)  # hosts; the first three are the workers'
WORKERS = (CLOSED, PROXIED, OPEN)
SYNCER_HOSTS = (CLOSED, OPEN)
COORDINATOR = f"{HUB_ADDRESS}:443"
ROUNDS = 16
STEPS = 4  # of a round
WIDTH = 1024  # so that payloads exceed 1 MiB, and go to the data ports
AWAY_S = 8.0  # of a killed relay: more than twice the keepalive
PATIENCE_S = 180.0
GOSSAMER = [sys.executable, "-m", "gossamer"]

METHODS: dict[str, dict[str, int]] = {
    "factored_gossip": {},
    "gasloc": {},
    "local_mixvr": {},
    "decoupled_diloco": {"fragments": 2, "syncers": len(SYNCER_HOSTS)},
}


class Failed(Exception):
    """Raised if a check fails."""


def require(is_so: object, otherwise: str) -> None:
    if not is_so:
        raise Failed(otherwise)


def wait_until(is_so: Callable[[], object], what: str) -> None:
    until_s = time.monotonic() + PATIENCE_S
    while not is_so():
        require(time.monotonic() < until_s, f"waited in vain for {what}")
        time.sleep(0.02)


# ------------------------------------------------------------------------------- the user's program


def backward(model: nn.Module, batch: Tensor) -> Tensor:
    model.zero_grad()
    loss: Tensor = (model(batch) - batch.flip(1)).square().mean()
    loss.backward()
    return loss


def program(name: str, options: dict[str, Any]) -> None:
    """Train as one worker; pause in the middle of a round until there is a file `go-ROUND`."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    method = gm.build_method(name, {"inner_steps": STEPS, **METHODS[name]})
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def note(kind: str, fields: dict[str, Any]) -> None:
        with Path(f"events-{run.worker}.jsonl").open("a") as file:
            print(json.dumps({**fields, "kind": kind}, default=str), file=file)

    run = gm.join(
        COORDINATOR,
        method=method,
        model=model,
        optimizer=optimizer,
        certificates="certs",
        events=note,
        **options,
    )
    with run:
        while not run.over:
            round_index, step = divmod(run.steps_completed, STEPS)
            if step == STEPS // 2:
                Path(f"at-{round_index}-{run.worker}").touch()
                with run.busy("waiting for the script", at_most=PATIENCE_S):
                    wait_until(Path(f"go-{round_index}").exists, "the script")
            if method.num_syncers:
                time.sleep(0.3)  # its workers wait for no transfer
            seed = run.steps_completed * len(WORKERS) + run.worker
            batch = torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(seed))
            if method.makes_own_steps:
                run.step(partial(backward, model, batch), num_samples=len(batch))
                continue
            loss = backward(model, batch)
            optimizer.step()
            run.step(loss, num_samples=len(batch))
    save_file({k: v.clone() for k, v in model.state_dict().items()}, f"{run.worker}.safetensors")


# ---------------------------------------------------------------------------------------- the sites


class Sites:
    """The hosts of one run and their processes, each with a log in `folder`."""

    def __init__(self, hosts: Hosts, folder: Path, stack: ExitStack) -> None:
        self.hosts = hosts
        self.folder = folder
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.proxy = f"http://{hosts.address(PROXY)}:3128"
        self._stack = stack

    def start(self, name: str, host: int | None, *command: str) -> None:
        """Start a process on a host, or with None on the hub."""
        inside = self.hosts.hub if host is None else self.hosts.inside(host)
        with (self.folder / f"{name}.log").open("a") as log:
            process = subprocess.Popen(
                [*inside, *command], cwd=self.folder, stdout=log, stderr=subprocess.STDOUT
            )
        self.processes[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def restart(self, name: str) -> None:
        """Start a process again, with the same command."""
        words = self.processes[name].args
        assert isinstance(words, list)
        host = next((h for h in range(RELAY + 1) if self.hosts.name(h) == words[3]), None)
        self.start(name, host, *words[4:])

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def filter(self, host: int, hook: str, *rules: str) -> None:
        """Add a chain of nftables for the new connections of a host's "input" or "output"."""
        device = "iifname" if hook == "input" else "oifname"
        lines = [f"{device} eth0 tcp flags & (syn|ack) == syn {rule};" for rule in rules]
        chain = f"chain {hook} {{ type filter hook {hook} priority 0; {' '.join(lines)} }}"
        command = [*self.hosts.inside(host), "nft", f"table inet site {{ {chain}; }}"]
        subprocess.run(command, check=True)

    def close_sites(self, *proxy_settings: str) -> None:
        """Set up the firewalls, and start the proxy."""
        self.filter(CLOSED, "input", "drop")
        self.filter(PROXIED, "input", "drop")
        self.filter(PROXIED, "output", f"ip daddr {self.hosts.address(PROXY)} accept", "drop")
        settings = ["Port 3128", "ConnectPort 443", "LogLevel Connect", *proxy_settings]
        (self.folder / "proxy.conf").write_text("\n".join(settings) + "\n")
        self.start("proxy", PROXY, "tinyproxy", "-d", "-c", "proxy.conf")

    def sent_bytes(self, host: int | None) -> int:
        """Return the bytes that a host, or with None the hub itself, has sent."""
        return self._counter(host, "tx")

    def received_bytes(self, host: int | None) -> int:
        return self._counter(host, "rx")

    def _counter(self, host: int | None, direction: str) -> int:
        inside, device = (
            (self.hosts.hub, "br0") if host is None else (self.hosts.inside(host), "eth0")
        )
        file = f"/sys/class/net/{device}/statistics/{direction}_bytes"
        return int(subprocess.check_output([*inside, "cat", file]))

    def status(self) -> dict[str, Any]:
        """Return what `gossamer status --json` prints."""
        command = [*self.hosts.hub, *GOSSAMER, "status", COORDINATOR, "--certs", "certs", "--json"]
        answer: dict[str, Any] = json.loads(subprocess.check_output(command, cwd=self.folder))
        return answer


@contextmanager
def sites_in(folder: Path) -> Iterator[Sites]:
    folder.mkdir()
    with shaped_hosts(RELAY + 1, mbit=400) as hosts, ExitStack() as stack:
        yield Sites(hosts, folder, stack)


# ------------------------------------------------------------------------------------------ one run


class Trial:
    """One run of a method, which is led from round to round."""

    def __init__(self, sites: Sites, name: str, *, is_closed: bool) -> None:
        self.sites = sites
        self.has_syncers = "syncers" in METHODS[name]
        settings = {"inner_steps": STEPS, **METHODS[name]}
        method = f"{name}:" + ",".join(f"{key}={value}" for key, value in settings.items())
        run = ["--method", method, "--workers", "3", "--rounds", str(ROUNDS), "--certs", "certs"]
        issue(sites.folder / "certs", len(WORKERS), num_syncers=len(SYNCER_HOSTS), relay=True)
        if is_closed:
            sites.close_sites()
        sites.start("coordinator", None, *GOSSAMER, "coordinator", *run, "--listen", COORDINATOR)
        for index, host in enumerate(SYNCER_HOSTS if self.has_syncers else ()):
            own = ["--index", str(index), "--listen", f"{sites.hosts.address(host)}:7702"]
            command = [*GOSSAMER, "syncer", *run, *own, "--join", COORDINATOR, "--out", "run"]
            sites.start(f"syncer-{index}", host, *command)
        for worker in WORKERS:
            options = {"worker": worker, "listen": f"{sites.hosts.address(worker)}:7701"}
            if is_closed and worker == PROXIED:
                options = {"worker": worker, "proxy": sites.proxy}
            command = [sys.executable, __file__, "--program", name, json.dumps(options)]
            sites.start(f"worker-{worker}", worker, *command)

    def allow(self, round_index: int) -> None:
        """Let the workers train up to the middle of a round."""
        for earlier in range(round_index):
            (self.sites.folder / f"go-{earlier}").touch()

    def reach(self, round_index: int, workers: tuple[int, ...] = WORKERS) -> None:
        """Train up to the middle of a round, and wait until no transfer is under way."""
        self.allow(round_index)
        files = [self.sites.folder / f"at-{round_index}-{worker}" for worker in workers]

        def have_arrived() -> bool:
            for worker in workers:
                code = self.sites.processes[f"worker-{worker}"].poll()
                require(code is None, f"worker {worker} has ended with exit code {code}")
            return all(file.exists() for file in files)

        wait_until(have_arrived, f"round {round_index}")
        while True:
            before = sum(map(self.sites.sent_bytes, WORKERS))
            time.sleep(1.0)
            if sum(map(self.sites.sent_bytes, WORKERS)) - before < 100_000:
                return

    def events(self, worker: int, kind: str) -> list[dict[str, Any]]:
        lines = (self.sites.folder / f"events-{worker}.jsonl").read_text().split("\n")[:-1]
        return [event for event in map(json.loads, lines) if event["kind"] == kind]

    def check_paths(self) -> None:
        """Compare what the coordinator passes on with all traffic, and show the pairs' paths."""
        sites = self.sites
        relayed = sites.sent_bytes(None)
        proxied = sites.sent_bytes(PROXIED) + sites.received_bytes(PROXIED)
        direct = sum(map(sites.sent_bytes, WORKERS)) - proxied
        print(
            f"  the relay sent {relayed / 1e6:.1f} MB, worker 1 exchanged {proxied / 1e6:.1f} MB, "
            f"the other sites with each other {direct / 1e6:.1f} MB"
        )
        require(relayed < 1.05 * proxied + 5e5 and direct > 1e6, "direct pairs pass the relay")
        pairs: dict[str, set[tuple[int, ...]]] = {}
        for pair in sites.status()["pairs"]:
            pairs.setdefault(pair["path"], set()).add((pair["source"], pair["destination"]))
        for path, found in sorted(pairs.items()):
            print(f"  {path}:", ", ".join(f"{one}>{other}" for one, other in sorted(found)))
            is_right = all((PROXIED in pair) == (path == "relayed") for pair in found)
            require(is_right, "only the pairs of worker 1 are to be relayed")
        require("relayed" in pairs, "the status shows no relayed pair")

    def kill_in_transfer(self, name: str, host: int | None, round_index: int) -> None:
        """Kill a relay while payload passes it on the way to a round, and start it again."""
        sites = self.sites
        before = sites.sent_bytes(host)
        self.allow(round_index)
        wait_until(lambda: sites.sent_bytes(host) > before + 1e6, f"payload at the {name}")
        sites.kill(name)
        time.sleep(AWAY_S)
        sites.restart(name)
        self.reach(round_index)

    def kill_relays(self) -> None:
        sites = self.sites
        self.kill_in_transfer("coordinator", None, 5)
        where = ["--join", COORDINATOR, "--listen", f"{sites.hosts.address(RELAY)}:443"]
        sites.start("relay", RELAY, *GOSSAMER, "relay", *where, "--certs", "certs")
        wait_until(lambda: "has come" in sites.log("coordinator"), "the relay")
        time.sleep(AWAY_S)  # in which the workers find that it is their best path
        self.kill_in_transfer("relay", RELAY, 8)
        wait_until(lambda: sites.log("relay").count("relay at") == 2, "the relay's return")

    def kill_worker(self) -> dict[str, Any]:
        """Kill worker 1 and start it again, always in the same rounds; return how it joined."""
        sites, others = self.sites, (CLOSED, OPEN)
        self.reach(9)
        require(not self.events(OPEN, "lost"), f"lost before: {self.events(OPEN, 'lost')}")
        sites.kill(f"worker-{PROXIED}")
        wait_until(lambda: all(self.events(other, "lost") for other in others), "the loss")
        self.reach(10, others)
        sites.restart(f"worker-{PROXIED}")
        served = "joining", "running"
        wait_until(lambda: sites.status()["workers"][PROXIED]["phase"] in served, "a donor")
        self.allow(13)  # with syncers the others would not wait for it
        wait_until(lambda: self.events(PROXIED, "joined"), "the worker's return")
        self.reach(13)
        self.allow(ROUNDS)
        return self.events(PROXIED, "joined")[-1]

    def finish(self) -> list[dict[str, Tensor]]:
        """Wait until all processes have ended, and return the workers' parameters."""
        for name, process in self.sites.processes.items():
            if name != "proxy":
                wait_until(lambda: process.poll() is not None, f"the end of {name}")  # noqa: B023
                require(process.returncode == 0, f"{name} has exit code {process.returncode}")
                require("Traceback" not in self.sites.log(name), f"{name} has printed a traceback")
        return [load_file(self.sites.folder / f"{worker}.safetensors") for worker in WORKERS]

    def merged_in(self) -> Tensor:
        """Return the version of each worker's last merge, [fragments, workers]."""
        newest = [max(each.glob("merge-*[0-9]")) for each in self.sites.folder.glob("run/syncer-*")]
        found = [load_file(merge / "syncer.safetensors")["merged_in"] for merge in newest]
        return torch.stack(found).sum(dim=0)


def check(name: str, folder: Path) -> str:
    """Run a method, and return what was found. Raises `Failed`."""
    with sites_in(folder / name) as sites:
        trial = Trial(sites, name, is_closed=True)
        if trial.has_syncers:  # its workers do not wait while paths are sought
            for round_index in 1, 2:
                trial.reach(round_index)
                time.sleep(AWAY_S)
        trial.reach(3)
        trial.check_paths()
        trial.kill_relays()
        trial.reach(9)
        before = trial.merged_in() if trial.has_syncers else None
        joined = trial.kill_worker()
        models = trial.finish()
        require(joined["donor"] != OPEN, f"the donor was worker {OPEN}")
        back = f"worker 1 is back in round {joined['round']} from peer {joined['donor']}"
        if before is not None:
            require((trial.merged_in() > before).all(), "a worker is in no later merge")
            return f"{back}; all workers are in later merges of each fragment"
    with sites_in(folder / f"{name}-direct") as sites:
        trial = Trial(sites, name, is_closed=False)
        trial.kill_worker()
        references = trial.finish()
    largest = max(
        float((model[key] - reference[key]).abs().max())
        for model, reference in zip(models, references, strict=True)
        for key in model
    )
    require(largest == 0, f"the parameters differ from those on direct links by {largest:.1e}")
    return f"{back}; the same bits as on direct links"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("methods", nargs="*", metavar="METHOD", help=", ".join(METHODS))
    parser.add_argument("--program", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.program:
        program(arguments.program[0], json.loads(arguments.program[1]))
        return
    if not set(arguments.methods) <= set(METHODS):
        parser.error(f"the methods are {', '.join(METHODS)}")
    if why := missing() or next(
        (f"needs {t}" for t in ("nft", "tinyproxy") if not shutil.which(t)), 0
    ):
        sys.exit(why)
    folder = Path(tempfile.mkdtemp(prefix="closed-sites-"))
    has_failed = False
    for name in arguments.methods or METHODS:
        began_s = time.monotonic()
        print(name, flush=True)
        try:
            print(f"  ok: {check(name, folder)} ({time.monotonic() - began_s:.0f} s)", flush=True)
        except Failed as error:
            print(f"  FAILED: {error}; see {folder}", flush=True)
            has_failed = True
    if has_failed:
        sys.exit(1)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
