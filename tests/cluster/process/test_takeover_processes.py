"""Spread syncers between real processes: takeovers, checkpoints of shares, and their replay."""

from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
from gossamer.cluster.process.syncers.syncer_model import blank_replica, room_for_fragments
from gossamer.decoupled.letters import LOST
from gossamer.lab.replay.conductor import Replay
from gossamer.lab.replay.tapes import read_tapes
from gossamer.methods import build_method
from gossamer.training.layout import ParameterLayout
from harnesses.processes import Cluster, Process
from harnesses.scavenging_runs import drain, goes_on, newest

SPREAD = {"syncers": 3, "syncers_at": "sites"}  # with a spare seat


def layout_of(numel: int) -> ParameterLayout:
    return ParameterLayout.of(torch.nn.Linear(1024, numel // 1024, bias=False, device="meta"))


def merges(syncer: Process, fragments: set[int], after: int) -> int:
    """Wait until a syncer has merged just these fragments after a version; return its newest."""

    def has_merged(process: Process) -> bool:
        states = [event["versions"] for event in process.find("durable")]
        return any(
            all(v > after if p in fragments else v == LOST for p, v in enumerate(versions))
            for versions in states
        )

    syncer.wait_until(f"merges of {fragments}", has_merged)
    return max(newest(syncer, "durable")["versions"])


@pytest.mark.extended
def test_a_site_is_killed_with_its_syncer_and_returns(cluster: Callable[..., Cluster]) -> None:
    settings = {"inner_steps": 4, "fragments": 2, "codec": "int8", "codec_down": "int8"}
    run = cluster(
        method="decoupled_diloco", hyperparameters=settings | SPREAD,
        workers=2, rounds=100_000, step_time_s=0.2, keepalive_s=2.0, saves=True, checkpoint_every=2,
    )  # fmt: skip
    for site in range(2):
        run.start(site)
        run.start_syncer(site)
    version = merges(run.syncers[0], {0}, 8)
    run.syncers[0].kill()
    run.workers[0].kill()
    version = merges(run.syncers[1], {0, 1}, version + 8)
    run.start(0)
    assert run.workers[0].wait("joined")["donor"] == 3
    run.start_syncer(2)
    merges(run.syncers[2], {1}, version)
    merges(run.syncers[1], {0}, version)
    goes_on(run.workers.values())
    drain(run, None)
    for process in (*run.workers.values(), run.syncers[1], run.syncers[2]):
        process.wait_until("its end", lambda it: it.ended)
    outcomes = Replay(read_tapes(run.folder), run.job).run()
    assert [outcome.differs_at for outcome in outcomes] == [None, None]


@pytest.mark.parametrize("held", [(False, True, False), (False, False, False)])
def test_a_checkpoint_has_only_the_held_fragments(tmp_path: Path, held: tuple[bool, ...]) -> None:
    method = build_method("recommended", SPREAD)
    layout = layout_of(3 << 16)
    state, blank = (method.init_syncer(blank_replica(layout, layout.numel), 2) for _ in range(2))
    state.point += 1
    state.momentum += 2
    for part in method.cut(layout):
        if not held[part.index]:
            state.release(part)
    checkpoints = SyncerCheckpoints(tmp_path)
    checkpoints.save(state, method.syncer_parts(state, layout))
    assert checkpoints.size_of(0) == pytest.approx(sum(held) * 8 << 16, abs=5000)
    loaded = checkpoints.load(blank)
    assert loaded.held() == held
    assert torch.equal(loaded.point, torch.tensor(held).repeat_interleave(1 << 16).float())
    assert torch.equal(loaded.momentum, 2 * loaded.point)


@pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="needs Linux")
def test_only_held_fragments_take_memory() -> None:
    def resident_mb() -> float:
        return int(Path("/proc/self/statm").read_text().split()[1]) * 4096 / 2**20

    method = build_method("recommended", SPREAD | {"fragments": 8})
    layout = layout_of(8 << 25)
    part = method.cut(layout)[3]
    before = resident_mb()
    state = method.init_syncer(blank_replica(layout, layout.numel), 2)
    state.point[part.slices[0]] = 1
    assert resident_mb() - before == pytest.approx(128, abs=40)
    state.release(part)
    assert resident_mb() - before < 40


def test_the_room_for_8b_follows_the_documented_memory() -> None:
    method = build_method("recommended", SPREAD)
    rooms = [room_for_fragments(method, layout_of(8 * 10**9), 8, gb * 10**9) for gb in (5, 34, 106)]
    assert rooms == [0, 6, 24]
