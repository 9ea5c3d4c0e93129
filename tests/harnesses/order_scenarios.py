"""The data order between real processes. Each scenario asserts its result, and returns a line.

The sites run `order_site.py`. What counts as trained is read from their own notes, without the
rounds that a kill or a rollback has lost.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from safetensors.torch import load_file

from gossamer.cluster.coordinator.client import Client
from gossamer.core.files.run_files import FINAL, worker_folder
from gossamer.runtime.membership.protocol import Status
from harnesses import order_site
from harnesses.order_site import BATCH, EXAMPLES, OWN
from harnesses.polling import wait_until
from harnesses.ports import reserve_address, reserve_port

H, OPEN = 4, 10**6
SYSTEMS = ("factored_gossip", "gasloc", "local_mixvr", "decoupled_diloco")
WANTED = Counter([*range(EXAMPLES)] * 2)  # each example in both epochs


class Sites:
    """The processes of one run; site 1 has `ranks`."""

    def __init__(self, folder: Path, method: str, *, ranks: int = 1, data: str = "shared") -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.ranks, self.data = folder, ranks, data
        self.method = f"{method}{',' if ':' in method else ':'}inner_steps={H}"
        self.has_syncer = method.startswith(("decoupled", "recommended"))
        self.address = reserve_address()
        self.started: list[subprocess.Popen[bytes]] = []
        self.living: dict[int, dict[Path, subprocess.Popen[bytes]]] = {}  # by site and notes
        self.kept: dict[Path, int] = {}  # by notes: the rounds that are in the model
        self.uncertain: list[int] = []  # of killed learners' unsaved steps, which may be merged
        self.gate(0)

    def __enter__(self) -> Sites:
        return self

    def __exit__(self, *error: object) -> None:
        for process in self.started:
            process.kill()
            process.wait()

    def python(self, *words: object, **variables: object) -> subprocess.Popen[bytes]:
        more = {name: str(own) for name, own in {"OMP_NUM_THREADS": 1, **variables}.items()}
        with (self.folder / "output").open("a") as output:
            process = subprocess.Popen(
                [sys.executable, *map(str, words)], cwd=self.folder, env=os.environ | more,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip
        self.started.append(process)
        return process

    def gossamer(self, *words: object) -> subprocess.Popen[bytes]:
        return self.python("-m", "gossamer", *words)

    def output(self) -> str:
        return (self.folder / "output").read_text()

    def status(self) -> Status:
        async def ask() -> Status:
            client = Client(self.address)
            try:
                return await client.status()
            finally:
                await client.close()

        return asyncio.run(ask())

    def processes(self) -> list[subprocess.Popen[bytes]]:
        return [process for ranks in self.living.values() for process in ranks.values()]

    def wait(self, condition: Callable[[], object], **options: Any) -> None:
        options.setdefault("running", self.processes())
        wait_until(condition, lambda: self.output()[-4000:], pause_max_s=0.2, **options)

    def begin(self, workers: int, *of_last: str) -> None:
        self.start_coordinator(workers)
        if self.has_syncer:
            self.start_syncer()
        for site in range(workers):
            self.start(site, *(of_last if site == workers - 1 else ()))

    def start_coordinator(self, workers: int) -> None:
        self.coordinator = self.gossamer(
            "coordinator", "--method", self.method, "--workers", workers, "--listen", self.address
        )

    def start_syncer(self) -> None:
        self.syncer = self.gossamer("syncer", "--join", self.address, "--out", "run")

    def start(self, site: int, *more: str) -> None:
        ranks, self.living[site] = self.ranks if site == 1 else 1, {}
        group = {"WORLD_SIZE": ranks, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": reserve_port()}
        for rank in range(ranks):
            notes = self.folder / f"notes-{len(self.kept)}-{site}"
            notes.touch()
            self.kept[notes] = OPEN
            self.living[site][notes] = self.python(
                order_site.__file__, self.address, site, notes, self.data, *more,
                **(group | {"RANK": rank} if ranks > 1 else {}),
            )  # fmt: skip

    def add(self, site: int, *more: str) -> None:
        """Start a site, and wait until it has asked to join."""
        self.start(site, *more)
        self.wait(lambda: self.count_alive() == len(self.living))

    def count_alive(self) -> int:
        return sum(own.alive for own in self.status().workers if own.role == "worker")

    def pace_learners(self) -> None:
        """Make a round longer than a merge, as a bound on repeats needs: unmerged steps repeat."""
        if self.has_syncer:
            (self.folder / "paced").touch()

    def gate(self, step: int) -> None:
        (self.folder / "next").write_text(str(step))
        (self.folder / "next").replace(self.folder / "gate")

    def train_to(self, step: int) -> None:
        self.gate(step)
        held = [Path(f"{notes}.{step}") for ranks in self.living.values() for notes in ranks]
        self.wait(lambda: all(map(Path.exists, held)))

    def kill(self, site: int, *, loses_disk: bool = False) -> None:
        """Kill a site that holds at the gate."""
        disk = self._kill(site)
        self.wait(lambda: self.count_alive() == len(self.living))
        if loses_disk:
            shutil.rmtree(disk)

    def kill_all(self) -> None:
        """Kill the coordinator, and the sites at the gate."""
        self.coordinator.kill()
        for site in [*self.living]:
            self._kill(site)

    def _kill(self, site: int) -> Path:
        disk = worker_folder(self.folder / "run", site)
        for notes, process in self.living.pop(site).items():
            process.kill()
            self.kept[notes] = int(max(disk.rglob("round-*[0-9]")).name.removeprefix("round-"))
            if self.has_syncer and self.syncer.poll() is None:
                steps = map(json.loads, notes.read_text().splitlines())
                self.uncertain += [n for at, _, own in steps if at >= self.kept[notes] for n in own]
        return disk

    def stop(self) -> None:
        self.gossamer("stop", self.address)
        self.wait(lambda: "stop" in self.status().note)
        self.end(130)
        if self.has_syncer:
            self.syncer.wait()
        self.coordinator.terminate()
        self.coordinator.wait()

    def end(self, code: int = 0) -> None:
        self.gate(OPEN)
        processes = self.processes()
        self.wait(lambda: all(own.poll() is not None for own in processes), running=())
        assert {own.returncode for own in processes} == {code}, self.output()[-4000:]
        self.living = {}

    def trained(self, site: object = "", within: range = range(OPEN)) -> list[int]:
        """Return the examples in the model, of all sites or of one, from these rounds."""
        return [
            example
            for notes, rounds in self.kept.items()
            for index, _, batch in map(json.loads, notes.read_text().splitlines())
            for example in batch
            if index < rounds and index in within and notes.name.endswith(str(site))
        ]

    def repeated(self) -> Counter[int]:
        """Return the examples that are in the model more often than the program asks."""
        return Counter(self.trained()) - WANTED

    def check(self, *, repeats_max: int = 0) -> str:
        skipped = (WANTED - Counter(self.trained()) - Counter(self.uncertain)).total()
        repeated = self.repeated().total()
        line = f"{skipped} skipped and {repeated} repeated of {WANTED.total()}"
        assert not skipped and repeated <= repeats_max, line
        return line

    def weights(self, site: int) -> dict[str, list[Any]]:
        disk = worker_folder(self.folder / "run", site)
        saved = load_file([*disk.glob(FINAL), *disk.glob("model/*.safetensors")][0])
        return {name: own.tolist() for name, own in saved.items()}


def _lose_both(sites: Sites) -> None:
    sites.begin(2)
    sites.train_to(10)
    sites.kill(1)
    sites.train_to(18)
    sites.add(1)
    sites.train_to(46)
    sites.kill(0, loses_disk=True)
    sites.train_to(54)
    sites.add(0)
    sites.train_to(86)


def failures(
    folder: Path, method: str, ranks: int = 1, *, is_paced: bool = True, data: str = "shared"
) -> str:
    """A kill, an empty disk, and a third site."""
    with Sites(folder, method, ranks=ranks, data=data) as sites:
        if is_paced:
            sites.pace_learners()
        _lose_both(sites)
        third = 2 + sites.has_syncer  # the syncer has an index too
        if sites.has_syncer:
            (folder / "paced").unlink(missing_ok=True)  # no kill follows
            sites.add(third)
            sites.train_to(110)
        else:
            sites.stop()
            sites.begin(3)
        sites.end()
        assert sites.trained(third) and sites.weights(0) == sites.weights(1) == sites.weights(third)
        a_round_per_kill = 2 * (2 * BATCH * H)
        return sites.check(repeats_max=a_round_per_kill if is_paced else EXAMPLES)


def elastic(folder: Path, method: str) -> str:
    """Two sites become four, the coordinator restarts, and the newcomers end the run alone."""
    with Sites(folder, method) as sites:
        sites.begin(2, "checks")
        sites.train_to(10)
        sites.start(2, "checks")
        sites.add(3, "checks")
        sites.train_to(42)
        sites.coordinator.kill()
        sites.train_to(58)
        sites.start_coordinator(2)
        sites.wait(lambda: all(own.step >= 58 for own in sites.status().workers))
        sites.train_to(86)
        line = f"{[len(sites.trained(site, range(8, 18))) for site in range(4)]} in ten rounds"
        assert line.startswith(str([10 * BATCH * H // 2] * 4)), line
        sites.kill(0)
        sites.train_to(110)
        sites.kill(1)
        sites.end()
        assert sites.weights(2) == sites.weights(3)
        return f"{sites.check(repeats_max=2 * BATCH * H)}; {line}"


def elastic_resumed(folder: Path, method: str) -> str:
    """A grown run is stopped and rolled back, and later loses all processes at once."""
    with Sites(folder, method) as sites:
        sites.begin(2)
        sites.train_to(10)
        sites.add(2, "checks")
        sites.train_to(42)
        sites.stop()
        rounds = len(sites.trained()) // (2 * BATCH * H) - 1
        back = sites.gossamer("rollback", "coordinator.sqlite", "--to", rounds)
        assert back.wait() == 0, sites.output()[-2000:]
        sites.kept = dict.fromkeys(sites.kept, rounds)
        for step in (90, 130):
            sites.gate(0)
            sites.begin(2)
            sites.add(2, "checks")
            sites.train_to(step)
            if step == 90:
                sites.kill_all()
        sites.end()
        assert sites.trained(2, range(30, OPEN)) and sites.weights(0) == sites.weights(2)
        return sites.check(repeats_max=2 * BATCH * H)


def cursors(folder: Path, method: str) -> str:
    """A kill and an empty disk, with data that only one site reads."""
    with Sites(folder, method, data="own") as sites:
        sites.pace_learners()
        _lose_both(sites)
        sites.end()
        for site in range(2):
            own = OWN[site]
            trained = sites.trained(site)
            first = trained[: len(own)]
            assert set(first) <= set(own) and len(first) - len(set(first)) <= BATCH * H, site
        return "each site has continued in its data"


def resumed(folder: Path, method: str, ranks: int = 1) -> str:
    """A stop and a resume, beside a run without them."""
    with Sites(folder / "stopped", method, ranks=ranks) as sites:
        sites.begin(2)
        sites.train_to(42)
        sites.stop()
        sites.begin(2)
        sites.end()
    if sites.has_syncer:  # its merges depend on timing
        return sites.check(repeats_max=2 * BATCH * H)
    with Sites(folder / "whole", method, ranks=ranks) as whole:
        whole.begin(2)
        whole.end()
    line = sites.check()
    assert sites.weights(0) == whole.weights(0), "other weights"
    return f"the bits of an uninterrupted run; {line}"


def rollback(folder: Path, method: str, *, skips: bool) -> str:
    """A rollback by one round."""
    with Sites(folder, method) as sites:
        sites.begin(2)
        sites.train_to(22)
        sites.stop()
        before = set(sites.trained())
        rounds = len(before) // (2 * BATCH * H) - 1
        words = ["coordinator.sqlite", "--to", rounds, *["--skip-data"] * skips]
        assert sites.gossamer("rollback", *words).wait() == 0, sites.output()[-2000:]
        sites.kept = dict.fromkeys(sites.kept, rounds)
        abandoned = before - set(sites.trained())
        sites.begin(2)
        sites.end()
        if not skips:
            return sites.check()
        later = [json.loads(own) for n in [*sites.kept][2:] for own in n.read_text().splitlines()]
        rest = [example for _, epoch, batch in later if epoch == 0 for example in batch]
        assert abandoned and sorted(rest) == sorted(set(range(EXAMPLES)) - before)
        return f"only the {len(abandoned)} abandoned examples are skipped"


def other_batch(folder: Path, method: str) -> str:
    """A site returns with a smaller batch."""
    with Sites(folder, method) as sites:
        sites.begin(2)
        sites.train_to(10)
        sites.kill(1)
        sites.add(1, "smaller")
        sites.end()
        assert "have 3 examples, and its share of the data was planned for 4" in sites.output()
        return sites.check(repeats_max=2 * BATCH * H)


def straggler(folder: Path, method: str) -> str:
    """One site is much slower."""
    with Sites(folder, method) as sites:
        sites.begin(2, "slow")
        sites.end()
        return f"{sites.check()}; the slow site trained {len(sites.trained(1))}"


def syncer_away(folder: Path, method: str) -> str:
    """A learner is killed with rounds that no syncer has merged."""
    with Sites(folder, method) as sites:
        sites.begin(2)
        sites.train_to(22)
        sites.syncer.kill()
        sites.train_to(82)
        (notes,) = sites.living[1]
        sites.kill(1)
        sites.kept[notes] = 22 // H + 2  # to within a round of the last merge
        sites.start_syncer()
        sites.wait(lambda: sum(own.alive for own in sites.status().workers) == 2)
        sites.end()
        return sites.check(repeats_max=3 * (2 * BATCH * H))


def lost_unnoticed(folder: Path, method: str) -> str:
    """A site is lost, and the coordinator then stays away until the last step."""
    with Sites(folder, method) as sites:
        sites.begin(2)
        sites.train_to(102)
        sites.kill(1)
        sites.train_to(114)
        sites.coordinator.kill()
        sites.gate(OPEN)
        sites.wait(lambda: "their site was lost or cut off" in sites.output())
        sites.start_coordinator(2)
        sites.end(1)  # an uncaught `RunFailed`
        line = f"{2 * EXAMPLES - len(sites.trained())} examples "
        assert line in sites.output(), sites.output()[-2000:]
        return f"the program fails, as {line}are missing"


def coordinator_away(folder: Path, method: str) -> str:
    """The coordinator is down over the end of an epoch, and a site is killed after its return."""
    with Sites(folder, method) as sites:
        sites.pace_learners()
        sites.begin(2)
        sites.train_to(58)
        sites.coordinator.kill()
        sites.train_to(90)
        sites.start_coordinator(2)
        sites.wait(lambda: all(own.step >= 90 for own in sites.status().workers[:2]))
        sites.train_to(102)
        sites.kill(1)
        sites.end()
        return sites.check(repeats_max=3 * (2 * BATCH * H))
