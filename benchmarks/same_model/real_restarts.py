"""Three events of `restarts.py` between real processes on shaped links, beside the simulator.

    python benchmarks/same_model/real_restarts.py [site] [link] [fsdp2]

Two sites are network namespaces, so this needs root. The second is killed, or its link is cut; with
`fsdp2` it has two ranks, and is killed. Time lasts from the first step until both have the model.
The kernel counts the bytes that all processes write, and those that a restart reads in addition.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from launched import PORT, run_commands, site_commands
from torch.distributed.fsdp import fully_shard

import gossamer as gm
from gossamer.sim.compute import DISK_BYTES_PER_S
from gossamer.sim.disks import READ_BYTES
from gossamer.sim.faults.settings import CrashAt, Outage
from gossamer.testing.namespaces import Hosts, shaped_hosts

if TYPE_CHECKING:
    from restarts import Timed

LAYERS = 2
WIDTH = 1024
MBIT = 0.4  # a dense merge takes 9 s, and the weights in fp32 168 s
STEP_S = 0.3
STEPS = 300  # of each site
EVENT_STEP = 75  # after the first checkpoint
CUT_S = 20
BATCH = 4
CHECKPOINT_EVERY = 2
BLOCK_BYTES = 512  # the unit of `getrusage`


def _note(name: str, value: object) -> None:
    Path(f"{name}.json").write_text(json.dumps(value))


def _bytes_read() -> int:
    return int(Path("/proc/self/io").read_text().split()[1])


def _bytes_written() -> int:
    """Return the bytes of all processes that this one has started, and that have ended."""
    return BLOCK_BYTES * resource.getrusage(resource.RUSAGE_CHILDREN).ru_oublock


def site(event: str) -> None:
    torch.manual_seed(0)
    layers = (torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
    model = torch.nn.Sequential(*layers)
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    if ranks > 1:
        torch.distributed.init_process_group("gloo")
        fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-4)
    examples = torch.randn(2 * STEPS * BATCH, WIDTH)
    has_restarted = Path("event.json").exists()
    read_before = _bytes_read()
    run = gm.join(model=model, optimizer=optimizer)
    loader = run.prepare(torch.utils.data.DataLoader(examples, BATCH // ranks, shuffle=True))
    if has_restarted:
        _note("return", time.time())
    for _ in run.epochs(1):
        for step, inputs in enumerate(loader):
            end_s = time.monotonic() + STEP_S
            if (run.worker, step) == (0, 0):
                _note("start", time.time())
            if (run.worker, step) == (1, 0):
                _note("read again" if has_restarted else "read", _bytes_read() - read_before)
            if (run.worker, step) == (1, EVENT_STEP) and not has_restarted:
                _note("event", time.time())
                if event != "link":
                    os.kill(os.getpid(), signal.SIGKILL)
            loss = (model(inputs) - inputs).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(max(0, end_s - time.monotonic()))
            run.step(loss)
    weights = [p.full_tensor() if ranks > 1 else p for p in model.parameters()]
    _note(f"end-{run.worker}", [time.time(), [w.double().sum().item() for w in weights]])


def _cut_link(hosts: Hosts, folder: Path) -> None:
    while not (folder / "event.json").exists():
        time.sleep(0.1)
    hosts.cut(1)
    time.sleep(CUT_S)
    hosts.restore(1)


def _simulated(faults: gm.Faults) -> Timed:
    from restarts import Shapes, timed

    method = gm.build_method("recommended", {"syncers_at": "sites"})
    links = {"network": gm.Network(bandwidth=f"{MBIT}Mbit/s"), "faults": faults}
    timing = gm.Timing(step_time=STEP_S, trains_on_cpu=True)
    saving = {"checkpoint_every": CHECKPOINT_EVERY} if faults.has_crashes else {}
    return timed(method, 2, STEPS, task=Shapes(LAYERS, WIDTH), timing=timing, **links, **saving)


def _print_bytes(simulated: Timed, *, written: int, read: int) -> None:
    charged = {name: 2 * seconds * DISK_BYTES_PER_S for name, seconds in simulated.disk_s.items()}
    charged_read = charged.pop(READ_BYTES)
    print(
        f"written: {written / 1e6:.0f} MB, simulated {sum(charged.values()) / 1e6:.0f}; "
        f"read: {read / 1e6:.1f} MB, simulated {charged_read / 1e6:.1f}"
    )


def compare(event: str) -> None:
    """Print the real and the simulated time of a run with an event."""
    folder = Path(tempfile.mkdtemp(prefix="real-restarts-"))
    print(f"the run's files are in {folder}", file=sys.stderr)
    script = [str(Path(__file__).resolve()), "--site", event]
    launcher = ["-m", "torch.distributed.run", "--nproc-per-node", "2"] if event == "fsdp2" else []
    programs = [[sys.executable, *script], [sys.executable, *launcher, *script]]
    with shaped_hosts(2, mbit=MBIT, mtu=1500) as hosts:
        for host in range(2):  # the coordinator's traffic does not shrink with the model
            hosts.exempt(host, PORT)
        if event == "link":
            threading.Thread(target=_cut_link, args=(hosts, folder), daemon=True).start()
        settings = f"--set cluster.checkpoint_every={CHECKPOINT_EVERY}"
        written_before = _bytes_written()
        run_commands(hosts, site_commands(hosts, programs, folder, settings=settings), folder)
    noted = {path.stem: json.loads(path.read_text()) for path in folder.glob("*.json")}
    ends, sums = zip(noted["end-0"], noted["end-1"], strict=True)
    if sums[0] != sums[1]:
        sys.exit(f"the sites' models differ: see {folder}")
    start = noted["event"] - noted["start"]
    if event == "link":
        faults = gm.Faults(outages=[Outage(worker=1, start=start, duration=CUT_S)])
    else:
        away_s = noted["return"] - noted["event"]
        faults = gm.Faults(crashes=[CrashAt(worker=1, start=start, return_after=away_s)])
    simulated = _simulated(faults)
    print(
        f"{event}: {max(ends) - noted['start']:.0f} s; simulated {simulated.redone_s:.0f} s, and "
        f"{_simulated(gm.Faults()).redone_s:.0f} s without the event"
    )
    if event == "site":
        read = noted["read again"] - noted["read"]
        _print_bytes(simulated, written=_bytes_written() - written_before, read=read)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--site"]:
        site(sys.argv[2])
    else:
        for name in sys.argv[1:] or ["site", "link", "fsdp2"]:
            compare(name)
