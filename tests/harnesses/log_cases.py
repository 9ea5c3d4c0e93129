"""Random faults in runs with update logs, whose disks also lose, refuse and damage entries."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from torch import Tensor

from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.storage.update_log import LogEntry
from gossamer.decoupled.updates.downlink import UpdateSender
from gossamer.decoupled.updates.recovery import GlobalWeights, Reply
from gossamer.errors import check
from gossamer.sim.disks import SimUpdateStore
from gossamer.sim.faults.settings import Faults
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult
from gossamer.training.layout import gather
from harnesses.accounts import AccountedDiLoCo
from harnesses.decoupled_cases import FREQUENT_MERGES, Case, random_case, with_rare_checkpoints
from harnesses.draws import Draw


@contextmanager
def checking_bits() -> Iterator[None]:
    """Check that all recovered weights have the bits that a syncer had at their version."""
    merged = defaultdict[tuple[int, int], set[bytes]](set)  # a rollback repeats versions
    keep_step = UpdateSender._keep_step
    weights_in = GlobalWeights.weights_in

    def noting(sender: UpdateSender, part: Fragment, *more: Any) -> None:
        weights = gather(sender._state.point, part.slices)
        merged[part.index, sender._state.step].add(weights.numpy().tobytes())
        keep_step(sender, part, *more)

    async def checking(own: GlobalWeights, part: Fragment, reply: Reply) -> Tensor | None:
        weights = await weights_in(own, part, reply)
        if weights is not None and reply.version > 0:
            is_known = weights.numpy().tobytes() in merged[part.index, reply.version]
            check(is_known, f"fragment {part.index} never had these bits at {reply.version}")
        return weights

    with (
        patch.object(UpdateSender, "_keep_step", noting),
        patch.object(GlobalWeights, "weights_in", checking),
    ):
        yield


@contextmanager
def faulty_disks(draw: Draw, probability: float) -> Iterator[None]:
    """Let writes get lost, cut short or mixed up. No CRC notices that of an update."""
    write = SimUpdateStore.write

    def faulty(store: SimUpdateStore, entry: LogEntry, content: Tensor) -> None:
        if draw.random() >= probability:
            write(store, entry, content)
        elif entry.num_updates and draw.random() < 0.7:
            wrong = [content[:-1], content.flip(0), *store.contents.values()]
            write(store, entry, draw.choice(wrong))

    with patch.object(SimUpdateStore, "write", faulty):
        yield


def _with_site_crashes(faults: Faults, num_workers: int) -> Faults:
    """Return the faults with each worker's crash hitting the syncer at its site too."""
    of_workers = (crash for crash in faults.crashes if crash.worker < min(3, num_workers))
    more = (own.model_copy(update={"worker": num_workers + own.worker}) for own in of_workers)
    return faults.model_copy(update={"crashes": (*faults.crashes, *more)})


def log_case(seed: int) -> Case:
    """Return `random_case` for the default method.

    Every eighth has partial merges, and every fifth has syncers at up to three sites.
    """
    draw = Draw("log case", seed)
    case = random_case(seed)
    settings = case.method.model_dump(include={"inner_steps", "fragments", "syncers"})
    codec = draw.choice(["auto", "auto", "int4", "int8"])
    if seed % 8 == 0:
        codec = "auto"
        timing = case.timing.model_copy(update={"parameters": 10**7})
        network = Network(bandwidth=case.workers * 10**5, latency=0.01)
        case = replace(case, timing=timing, network=network, width=96)
        case = replace(case, quiet_after_s=case.quiet_after_s + 30)  # a merge takes 12 s
    settings |= {"codec": codec, "codec_down": codec, "merge": "average"} | FREQUENT_MERGES
    faults = case.faults.model_copy(update={"rejoin_moments": None})
    if seed % 5 == 1:
        settings |= {"syncers": min(3, case.workers), "syncers_at": "sites"}
        faults = _with_site_crashes(faults, case.workers)
    case = replace(case, method=AccountedDiLoCo(**settings), faults=faults)
    return with_rare_checkpoints(case) if seed % 3 == 0 else case


def run_log_case(seed: int) -> SimulationResult | None:
    """Do `Case.run` for a seed, and check the bits of all recovered weights."""
    draw = Draw("disks", seed)
    with checking_bits(), faulty_disks(draw, draw.choice([0.0, 0.03, 0.3])):
        return log_case(seed).run()
