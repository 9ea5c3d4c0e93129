"""The cost of a long history: `status`, the coordinator's memory and disk, and the page.

    python benchmarks/history.py --rounds 100 100000

It fills a store with made-up rounds by the coordinator's own code, and starts `gossamer
coordinator` on it. The page's time is from the start of `gossamer watch ADDRESS` until the page has
arrived; headless Chromium, if it is installed, then draws it. Last, `gossamer report` reads a
folder with the sites' journals of as many rounds.
"""

import argparse
import asyncio
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.coordinator.monitoring.history import History
from gossamer.cluster.coordinator.store import Store, address_file
from gossamer.cluster.record.journal import Journal
from gossamer.core.files.run_files import worker_folder
from gossamer.runtime.membership.protocol import EventBatch, SentEvent

GOSSAMER = (sys.executable, "-m", "gossamer")
ROUND_S, BATCH = 6.0, 100


def fill(history: History, run_id: str, rounds: int, sites: int) -> None:
    """Add rounds with noise, an evaluation in every tenth, and one spike."""
    noise = random.Random(0)
    numbers = [0] * sites
    for first in range(1, rounds + 1, BATCH):
        for site in range(sites):
            events = []
            for index in range(first, min(first + BATCH, rounds + 1)):
                loss = 2 + 8 / (1 + 50 * index / rounds) + noise.gauss(0, 0.05)
                blocked_s = noise.uniform(0.1, 0.3)
                figures = {
                    "loss": loss + 9 * (index == rounds // 3 + 1 and site == 0),
                    "tokens_per_s": noise.gauss(4e4, 1e3),
                    "learning_rate": 1e-3 * (1 - index / rounds),
                    "update_norm": noise.uniform(0.9, 1.1),
                    "goodput": 0.96,
                    "utilization": 0.97,
                    "training_s": ROUND_S - blocked_s,
                    "blocked_s": blocked_s,
                    "samples": 240_000,
                    "bytes_sent": 10**8,
                }
                held_out = {"loss_sum": 64 * loss, "count": 64, "replica": True}
                kinds = {"boundary": figures} | ({"held_out": held_out} if index % 10 == 0 else {})
                for kind, fields in kinds.items():
                    numbers[site] += 1
                    about = {"number": numbers[site], "age_s": ROUND_S * (rounds - index)}
                    fields["round"] = index
                    events.append(SentEvent(**about, kind=kind, generation=0, fields=fields))
            sender = {"worker": site, "run_id": run_id, "incarnation": 1, "sender": f"{site:032x}"}
            history.receive(EventBatch(**sender, events=tuple(events)))
        history.complete_rounds(range(sites))


def write_journals(folder: Path, rounds: int, sites: int) -> None:
    """Write each site's journal."""
    noise = random.Random(0)
    about = {"method": "diloco", "workers": sites, "seed": 0, "world": "cluster", "settings": {}}
    journals = [
        Journal(worker_folder(folder, site), {**about, "worker": site, "run_id": "a"})
        for site in range(sites)
    ]
    activity = {"training_s": ROUND_S, "hidden_s": 0.0, "blocked_s": 0.0, "sent_to": []}
    for index in range(1, rounds + 1):
        fields = {"round": index, "activity": activity, "samples": 240_000 * index}
        fields |= {"time_s": ROUND_S * index, "bytes_sent": 10**8 * index}
        for journal in journals:
            journal.set_clock(ROUND_S * index)
            journal.on_event("boundary", {**fields, "loss": noise.gauss(3 - index / rounds, 0.05)})


def report_of(folder: Path) -> dict[str, float]:
    """Return the time and the peak memory of `gossamer report` for a folder."""
    began_s = time.perf_counter()
    with started("report", folder) as process:
        process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"`gossamer report {folder}` has failed")
    return {"journals (s)": time.perf_counter() - began_s, "journals (MB)": usage.ru_maxrss / 1e3}


@contextmanager
def started(*words: object) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command of Gossamer during a block."""
    command = [*GOSSAMER, *map(str, words)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def coordinator(store: Path, rounds: int, sites: int) -> Iterator[tuple[int, str]]:
    """Run a coordinator, and yield its process id and address."""
    run = "--method", "diloco", "--workers", sites, "--rounds", rounds
    with started("coordinator", *run, "--store", store, "--listen", "127.0.0.1:0") as process:
        while not (address_file(store).exists() and address_file(store).read_text()):
            if process.poll() is not None:
                raise SystemExit("the coordinator did not start")
            time.sleep(0.05)
        yield process.pid, address_file(store).read_text()


async def status_ms(address: str) -> float:
    """Return the median time of a request for the status."""
    client, times = Client(address), []
    for _ in range(200):
        began_s = time.perf_counter()
        await client.status()
        times.append(time.perf_counter() - began_s)
    await client.close()
    return 1e3 * statistics.median(times)


def page_of(address: str) -> bytes:
    """Start `gossamer watch`, and return its page."""
    with started("watch", address, "--json") as process:
        text = b""
        for line in process.stdout:
            text += line
            if b"}" in line:
                break
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        return opener.open(json.loads(text)["url"]).read()


def seconds(*command: object) -> float:
    """Return the time that a command takes."""
    began_s = time.perf_counter()
    subprocess.run(list(map(str, command)), check=True, capture_output=True)
    return time.perf_counter() - began_s


def measure(folder: Path, rounds: int, sites: int) -> dict[str, float]:
    """Return the figures for a history of this length."""
    path, page = folder / "coordinator.sqlite", folder / "page.html"
    with coordinator(path, rounds, sites):
        pass
    with closing(Store(path)) as store:
        run_id = store.load()["membership"]["run_id"]
        fill(History(store, run_id, sites), run_id, rounds, sites)
    found = {"store (MB)": path.stat().st_size / 1e6}
    with coordinator(path, rounds, sites) as (pid, address):
        found["status (ms)"] = asyncio.run(status_ms(address))
        began_s = time.perf_counter()
        page.write_bytes(page_of(address))
        found["watch (s)"] = time.perf_counter() - began_s
        found["report (s)"] = seconds(*GOSSAMER, "report", path)
        rss_kb = int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(pid)]))
        found["coordinator (MB)"] = rss_kb / 1e3
    if browser := shutil.which("chromium"):
        found["browser (s)"] = seconds(
            *(browser, "--headless", "--no-sandbox", "--window-size=1280,3000"),
            *("--disable-background-networking", "--host-resolver-rules=MAP * ~NOTFOUND"),
            *("--no-proxy-server", f"--user-data-dir={folder}/browser"),
            *("--virtual-time-budget=5000", f"--screenshot={folder}/page.png", page.as_uri()),
        )
    write_journals(folder / "run", rounds, sites)
    return found | report_of(folder / "run")


def main() -> None:
    """Print a line for each length."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, nargs="+", default=[100, 100_000])
    parser.add_argument("--sites", type=int, default=3)
    parser.add_argument("--out", type=Path, help="new folder that keeps stores, pages and pictures")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        for rounds in options.rounds:
            folder = (options.out or Path(temporary)).resolve() / str(rounds)
            folder.mkdir(parents=True)
            found = measure(folder, rounds, options.sites)
            print(f"{rounds} rounds:", ", ".join(f"{k} {v:.3g}" for k, v in found.items()))


if __name__ == "__main__":
    main()
