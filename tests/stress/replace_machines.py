"""A run whose machines are all replaced: one site.json, TLS, and a bucket of moto on loopback.

    python tests/stress/replace_machines.py [METHOD...]

The run grows from two sites to four, and two of them go. Each machine, the coordinator's too, is
killed and replaced by an empty one in random order, then all at once, and the run is rolled back.
No event may lose more than two rounds, or lower the rate of merges or mixes. The exported model
must have every example, and a held-out loss like those of undisturbed runs with other seeds: no
more than their range above the worst. The exit status is 1 if a method fails.
"""

import argparse
import asyncio
import logging
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import boto3
import psutil
from moto.server import ThreadedMotoServer
from safetensors.torch import load_file

sys.path.insert(0, str(Path(__file__).parents[1]))

from gossamer.cluster.coordinator.client import Client
from gossamer.launch.sites.site_file import read_site_file
from gossamer.methods import build_method
from gossamer.runtime.membership.protocol import WorkerStatus
from harnesses import fleet_site
from harnesses.order_scenarios import SYSTEMS
from harnesses.polling import PATIENCE_S, wait_until
from harnesses.ports import reserve_address

# Seconds of a step. Slow ones keep the data from running out while a machine starts.
SLOW, USUAL, FAST = 1.5, 0.15, 0.02
WATCHED_ROUNDS, ROUNDS_LOST_MAX, RATE_MIN = 5, 2, 0.7
# A given `inner_steps` would end the frequent merges. With a codec, a mark that was still in a
# killed process's rounding error would look like a skipped example.
DEFAULT = "recommended:merge_every=auto,codec=none,codec_down=none"


class Fleet:
    """The machines of one run: each is a folder, and a `gossamer start` in it."""

    def __init__(self, folder: Path, method: str, seed: int) -> None:
        folder.mkdir(parents=True)
        self.folder, self.name = folder, method
        self.has_syncer = build_method(method.partition(":")[0], {}).num_syncers > 0
        method += f"{',' if ':' in method else ':'}inner_steps={fleet_site.INNER_STEPS}"
        self.settings = ["--method", method, "--set", f"seed={seed}"]
        self.program = ["--", sys.executable, fleet_site.__file__, str(folder), str(seed)]
        self.machines: dict[str, subprocess.Popen[bytes]] = {}
        self.usual_rate = 0.0

    def close(self) -> None:
        self.destroy(*self.machines, keeps_disk=True)

    def gossamer(self, *words: str) -> None:
        command = [sys.executable, "-m", "gossamer", *words]
        done = subprocess.run(
            command, cwd=self.folder, capture_output=True, text=True, check=False, timeout=600
        )
        assert done.returncode == 0, f"{words[0]}: {(done.stdout + done.stderr)[-2000:]}"

    def pace(self, step_s: float) -> None:
        (self.folder / "pace").write_text(str(step_s))

    def start(self, *kinds: str) -> None:
        for kind in kinds:
            name = f"{kind}-{len(list(self.folder.glob('*.log')))}"
            (disk := self.folder / name).mkdir()
            shutil.copy(self.folder / "files" / f"{kind}.json", disk)
            words = ["start", f"{kind}.json", *(self.program if kind == "site" else ())]
            with (self.folder / f"{name}.log").open("w") as log:
                self.machines[name] = subprocess.Popen(
                    [sys.executable, "-m", "gossamer", *words],
                    cwd=disk, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                )  # fmt: skip

    def destroy(self, *names: str, keeps_disk: bool = False) -> None:
        started = [self.machines.pop(name) for name in names]
        roots = [psutil.Process(own.pid) for own in started if own.poll() is None]
        doomed = [each for root in roots for each in (root, *root.children(recursive=True))]
        # All are halted first, as a process that sees its parent die would save and take leave.
        for end in (psutil.Process.suspend, psutil.Process.kill):
            for process in doomed:
                with suppress(psutil.NoSuchProcess):
                    end(process)
        for name, own in zip(names, started, strict=True):
            own.wait()
            if not keeps_disk:
                shutil.rmtree(self.folder / name, ignore_errors=True)

    def replace(self, *names: str) -> None:
        self.destroy(*names)
        self.start(*(name.partition("-")[0] for name in names))

    @property
    def sites(self) -> list[str]:
        return [name for name in self.machines if name.startswith("site")]

    def output(self) -> str:
        logs = (self.folder / f"{name}.log" for name in self.machines)
        return "".join(f"\n--- {log.name}\n{log.read_text()[-1500:]}" for log in logs)

    def wait(self, condition: Callable[[], object]) -> None:
        wait_until(condition, self.output, running=list(self.machines.values()), pause_max_s=0.5)

    def living(self, role: str = "worker") -> list[WorkerStatus]:
        async def ask() -> list[WorkerStatus]:
            file = read_site_file(self.folder / "files/coordinator.json")
            client = Client(file.coordinator, credentials=file.credentials(), gives_up_s=PATIENCE_S)
            try:
                return [w for w in (await client.status()).workers if w.alive and w.role == role]
            finally:
                await client.close()

        # The coordinator takes some seconds to miss a killed process.
        ports = {str(c.laddr.port) for c in psutil.net_connections() if c.status == "LISTEN"}
        return [own for own in asyncio.run(ask()) if own.address.rpartition(":")[2] in ports]

    def rounds_since(self, since_s: float) -> list[list[int]]:
        """Return the round of each step since then, for each process that has taken any."""
        notes = (map(str.split, p.read_text().splitlines()) for p in self.folder.glob("*.steps"))
        rounds = ([int(n) for at_s, n in steps if float(at_s) > since_s] for steps in notes)
        return [own for own in rounds if own]

    def front(self) -> int:
        return max((own[-1] for own in self.rounds_since(time.time() - 3 * SLOW)), default=0)

    def exchange_rate(self) -> float:
        """Return the merges of the syncer, or the mixes of a site, in a round of two sites."""

        def counts() -> tuple[float, int]:
            workers = self.living()
            counted = self.living("syncer") or workers
            ages = [own.ages["exchange"].count for own in counted if "exchange" in own.ages]
            return sum(ages) / len(counted), max(own.rounds_completed for own in workers)

        before, first = counts()
        self.wait(lambda: counts()[1] >= first + WATCHED_ROUNDS)
        after, last = counts()
        # A syncer merges by steps, and more sites do fewer steps in a round.
        shortening = len(self.sites) / 2 if self.living("syncer") else 1
        return shortening * (after - before) / (last - first)

    @contextmanager
    def event(self, name: str) -> Iterator[None]:
        """Wait after the block until all sites train, and check what the event has cost."""
        self.pace(SLOW)
        before = self.front()
        yield
        since_s, sites = time.time(), len(self.sites)
        time.sleep(2 * SLOW)
        self.wait(lambda: len(self.living()) == sites)
        self.wait(lambda: not self.has_syncer or self.living("syncer"))
        self.pace(USUAL)
        self.wait(lambda: len(self.rounds_since(time.time() - 1)) == sites)
        resumed = self.front()
        self.wait(lambda: self.front() > resumed + 1)
        rate = self.exchange_rate()
        self.usual_rate = self.usual_rate or rate
        lost = max(0, before - min(map(min, self.rounds_since(since_s))))
        line = f"{name} at round {before}: {lost} rounds lost, {rate:.1f} exchanges a round"
        print(f"{self.name}: {line}", flush=True)
        assert lost <= ROUNDS_LOST_MAX and rate > RATE_MIN * self.usual_rate, line + self.output()

    def exported(self, source: str) -> tuple[float, int]:
        """Return the model's held-out loss, and the number of examples that it lacks."""
        self.gossamer("export", source, "--out", "model")
        model = fleet_site.Student()
        model.load_state_dict(load_file(self.folder / "model/model.safetensors"))
        return model(fleet_site.HELD_OUT).item(), int((model.seen == 0).sum())


def disturbed(fleet: Fleet, url: str, order: random.Random) -> tuple[float, int]:
    places = ["--workers", "2:4", "--coordinator", reserve_address(), "--bucket", url]
    places += ["--set", "cluster.checkpoint_every=1"]  # or the link would decide what is lost
    fleet.gossamer("prepare", *fleet.settings, *places, "--out", "files")
    with fleet.event("start"):
        fleet.start("coordinator", "site", "site")
    with fleet.event("two sites come"):
        fleet.start("site", "site")
    with fleet.event("two sites go"):
        fleet.destroy(*order.sample(fleet.sites, 2))
    for name in order.sample(list(fleet.machines), len(fleet.machines)):
        with fleet.event(f"{name} is replaced"):
            fleet.replace(name)
    with fleet.event("all are replaced"):
        fleet.replace(*fleet.machines)
    with fleet.event("rollback by a round"):
        processes = len(fleet.rounds_since(0))
        fleet.gossamer("rollback", "files/coordinator.json", "--to", str(fleet.front() - 1))
        fleet.pace(USUAL)
        fleet.wait(lambda: len(fleet.rounds_since(0)) > processes)
    fleet.pace(FAST)
    machines = fleet.machines.values()
    wait_until(lambda: all(own.poll() is not None for own in machines), fleet.output)
    assert not any(own.returncode for own in machines), fleet.output()
    return fleet.exported(url)


def undisturbed(fleet: Fleet) -> tuple[float, int]:
    fleet.pace(FAST if fleet.has_syncer else 0)
    fleet.gossamer("launch", *fleet.settings, "--workers", "2", "--out", "run", *fleet.program)
    return fleet.exported("run")


@contextmanager
def bucket() -> Iterator[str]:
    """Yield the URL of a new bucket. No key or setting of the user is read."""
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
        del os.environ[name]
    endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
    os.environ.update(
        AWS_ENDPOINT_URL=endpoint, FSSPEC_S3_ENDPOINT_URL=endpoint, no_proxy="127.0.0.1",
        AWS_ACCESS_KEY_ID="dummy", AWS_SECRET_ACCESS_KEY="dummy", AWS_EC2_METADATA_DISABLED="true",
        AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    )  # fmt: skip
    boto3.client("s3", endpoint_url=endpoint).create_bucket(Bucket="bucket")
    try:
        yield "s3://bucket"
    finally:
        server.stop()


def check(folder: Path, method: str, url: str, options: argparse.Namespace) -> None:
    with closing(Fleet(folder / "disturbed", method, 0)) as fleet:
        loss, skipped = disturbed(fleet, url, random.Random(f"{method} {options.order}"))
    print(f"{method}: loss {loss:.4f}; {skipped} of {fleet_site.EXAMPLES} examples skipped")
    fleets = (Fleet(folder / f"seed-{seed}", method, seed) for seed in range(options.seeds))
    if losses := [undisturbed(fleet)[0] for fleet in fleets]:
        print(f"{method}: undisturbed {', '.join(f'{own:.4f}' for own in losses)}")
        assert loss <= 2 * max(losses) - min(losses), "the loss is worse"
    assert not skipped, "examples were skipped"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("methods", nargs="*", default=[DEFAULT, *SYSTEMS])
    parser.add_argument("--order", type=int, default=0, help="the seed of the machines' order")
    parser.add_argument("--seeds", type=int, default=3, help="undisturbed runs")
    parser.add_argument("--keep", type=Path, help="a new folder for the runs")
    options, has_failed = parser.parse_args(), False
    os.environ["OMP_NUM_THREADS"] = "1"
    logging.disable(logging.WARNING)  # moto's requests, and the waits for a new coordinator
    with bucket() as url, tempfile.TemporaryDirectory() as folder:
        for method in options.methods:
            name = method.partition(":")[0]
            try:
                own = (options.keep or Path(folder)).absolute() / name
                check(own, method, f"{url}/{name}", options)
            except AssertionError as error:
                print(f"{method}: FAILED: {error}")
                has_failed = True
    return has_failed


if __name__ == "__main__":
    sys.exit(main())
