"""One epoch of 1,000 shards in real processes, with speeds of 4:1, an added site and a kill.

    python tests/stress/stream_shards.py [datasets] [webdataset] [litdata] [--ranks 2]

No example may be skipped. Each event may repeat 72 examples for each reader of a site, and beyond
that the sites may read 1.2 times the data. The exit status is 1 otherwise, or if memory grows.
litdata is no dependency of the project, and has to be installed first.
"""

import argparse
import os
import resource
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch.distributed as dist

import gossamer as gm
from harnesses import sharded_streams
from harnesses.order_scenarios import Sites
from harnesses.ports import reserve_port
from harnesses.sharded_streams import BATCH

REPEATED_MAX, EVENTS, GROWTH_MAX_MB = 72, 2, 20
SHARDS = sharded_streams.shards_of(1000, 4)
EXAMPLES = SHARDS[-1].stop


def note(name: str, number: int) -> int:
    with Path(name).open("a") as file:
        file.write(f"{number}\n")
    return number


def noted(folder: Path, pattern: str) -> list[int]:
    return [int(word) for file in folder.glob(pattern) for word in file.read_text().split()]


def train(address: str, site: str, library: str, processes: str, steps: str) -> None:
    """Be one rank of a site."""
    model, group = torch.nn.Linear(1, 1), None
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        model, group = torch.nn.parallel.DistributedDataParallel(model), dist.group.WORLD
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    run = gm.join(
        address, model=model, optimizer=optimizer, site=group, worker=int(site), folder="run"
    )
    loader = sharded_streams.loader_of(
        library, Path("data").resolve(), int(processes), lambda n: note("read", n)
    )
    batches = iter(run.prepare(loader))
    for _ in run.steps(int(steps)):
        while run.steps_completed >= int(Path("gate").read_text()):
            time.sleep(0.05)
        numbers = next(batches)["n"]
        optimizer.zero_grad()
        loss = model(torch.as_tensor(numbers)[:, None] / EXAMPLES).square().mean()
        loss.backward()
        optimizer.step()
        time.sleep(0.2 if site == "1" else 0.05)
        for number in numbers.tolist():
            note(f"trained-{site}", number)
        note(
            f"memory-{site}-{os.getenv('RANK', '0')}",
            resource.getrusage(resource.RUSAGE_SELF).ru_maxrss,
        )
        run.step(loss)


class StreamSites(Sites):
    """Sites that run `train` with these `words`."""

    words: tuple[object, ...]

    def start(self, site: int, *more: str) -> None:
        ranks = self.ranks if site == 1 else 1
        group = {"WORLD_SIZE": ranks, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": reserve_port()}
        words = (__file__, "--site", self.address, site, *self.words)
        self.living[site] = {
            Path(str(rank)): self.python(*words, **(group | {"RANK": rank} if ranks > 1 else {}))
            for rank in range(ranks)
        }


def check(folder: Path, library: str, options: argparse.Namespace) -> bool:
    sharded_streams.write(library, folder / "data", SHARDS)
    steps = EXAMPLES // (BATCH * (1 + options.ranks))
    with StreamSites(folder, options.method, ranks=options.ranks) as sites:
        sites.method, sites.words = options.method, (library, options.processes, steps)
        added = 2 + sites.has_syncer
        sites.begin(2)
        sites.gate(steps // 4)
        sites.wait(lambda: len(noted(folder, "trained-*")) > EXAMPLES // 10)
        sites.add(added)
        sites.gate(steps)
        sites.wait(lambda: len(noted(folder, f"trained-{added}")) > EXAMPLES // 10)
        for process in sites.living.pop(0).values():
            process.kill()
        sites.end()
    trained, read = noted(folder, "trained-*"), len(noted(folder, "read"))
    skipped, repeated = EXAMPLES - len({*trained}), len(trained) - len({*trained})
    allowed = EVENTS * max(1, options.processes) * REPEATED_MAX
    memory_kb = noted(folder, "memory-1-0")
    growth_mb = (memory_kb[-1] - memory_kb[len(memory_kb) // 2]) / 1024
    print(
        f"{library}: {skipped} of {EXAMPLES} skipped, {repeated} repeated (allowed: {allowed}); "
        f"read {read / EXAMPLES:.2f} times in all; the killed, slow and added site trained "
        f"{[len(noted(folder, f'trained-{site}')) for site in (0, 1, added)]}; "
        f"{growth_mb:.1f} MB more in the second half",
        flush=True,
    )
    is_thrifty = repeated <= allowed and read - allowed <= 1.2 * EXAMPLES
    return not skipped and is_thrifty and growth_mb < GROWTH_MAX_MB


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("libraries", nargs="*", default=["datasets", "webdataset", "litdata"])
    parser.add_argument("--method", default="recommended")
    parser.add_argument("--ranks", type=int, default=1, help="of the slow site")
    parser.add_argument("--processes", type=int, default=2, help="of each loader")
    parser.add_argument("--keep", type=Path, help="a new folder for the runs")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        root = options.keep or Path(temporary)
        results = [check(root / library, library, options) for library in options.libraries]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(train(*sys.argv[2:]) if "--site" in sys.argv else main())
