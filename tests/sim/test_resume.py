"""A resumed run is the uninterrupted run, bit for bit: parameters, trace, ledger, history."""

import functools
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from safetensors import SafetensorError

from gossamer.core.files.checkpoint_folders import read_sealed, seal
from gossamer.errors import CheckpointError, ConfigError, Interrupted, RunFailed
from gossamer.methods import (
    AcceleratedGASLoC,
    DataParallel,
    DiLoCo,
    EagerDiLoCo,
    FactoredGossip,
    GASLoC,
    LocalSGD,
    Method,
    SparseLoCo,
    StreamingDiLoCo,
)
from gossamer.runtime.measure.settings import Measure
from gossamer.sim import checkpoint
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import (
    BrokenPath,
    CoordinatorRestart,
    CrashAt,
    Faults,
    Hang,
    LeaveAt,
    Outage,
    StuckTraining,
)
from gossamer.sim.listener import StopFlag
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses import stops
from harnesses.stops import assert_same, stopped_again_and_again
from harnesses.tiers import by_tier
from harnesses.toy_tasks import Quadratic, TinyMLP

METHODS: list[Method] = [
    DataParallel(inner_steps=3),
    LocalSGD(inner_steps=3),
    DiLoCo(inner_steps=3),
    FactoredGossip(inner_steps=3, mix1="global", mix2="pair"),
    FactoredGossip(inner_steps=3, mix1="pair", mix2="pair", js_threshold=0.01),
    FactoredGossip(inner_steps=3, mix1="pair", mix2="none", mix_momentum=True),
    GASLoC(inner_steps=4, topology="random_ring", local_steps="by_time"),
    AcceleratedGASLoC(inner_steps=3),
    StreamingDiLoCo(inner_steps=4, fragments=2, fragmentation="balanced"),
    EagerDiLoCo(inner_steps=3),
    FactoredGossip(inner_steps=3, mix1="global", mix2="global", codec="int4", error_feedback=True),
    SparseLoCo(inner_steps=3, overlap=True),
]
# Jitter and unequal links spread the workers' boundaries, so that transfers of both sides of a
# boundary share the links.
NETWORK = Network(
    bandwidth="1MB/s", latency="50ms", failure_probability=0.1, deadline="60s",
    workers=[{"worker": 1, "bandwidth": "0.4MB/s"}],
)  # fmt: skip
TIMING = Timing(step_time=1.0, parameters=1e6, jitter=0.3, speeds=[1.0, 0.8, 1.3, 1.0, 0.9])


def run(method: Method, rounds: int = 7, **given_: Any) -> SimulationResult:
    given_.setdefault("network", NETWORK)
    return simulate(
        method=method, task=TinyMLP(), workers=5, rounds=rounds, seed=5, timing=TIMING,
        training=Training(learning_rate=0.02, warmup_steps=5), measure=Measure(every=2), **given_,
    )  # fmt: skip


def interrupted(method: Method, folder: Path, after: int, **given_: Any) -> None:
    stops.interrupted(partial(run, method, **given_), folder, after)


@functools.cache
def undisturbed(method: Method) -> SimulationResult:
    return run(method)


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize("method", METHODS, ids=lambda m: m.name)
def test_a_run_that_is_stopped_at_every_boundary(method, tmp_path):
    short = partial(run, method, rounds=4)
    assert_same(stopped_again_and_again(short, tmp_path), short())


@pytest.mark.extended
def test_a_run_through_a_relay_that_is_stopped_at_every_boundary(tmp_path):
    far = {"connections": 4, "outbound_only": [1, 2, 4], "relay": {"worker": 0}}
    relayed = partial(run, METHODS[3], rounds=4, network=Network(**{**NETWORK.model_dump(), **far}))
    assert_same(stopped_again_and_again(relayed, tmp_path), relayed())


def test_a_stop_before_the_start_saves_the_first_boundary(tmp_path):
    stop = StopFlag()
    stop.request()
    with pytest.raises(Interrupted, match="saved after round 1 of 7"):
        run(METHODS[2], checkpoint_dir=tmp_path, stop=stop)


@pytest.mark.standard
def test_resume_from_periodic_checkpoints(tmp_path):
    method = METHODS[3]
    run(method, checkpoint_dir=tmp_path, checkpoint_every=2)
    kept = sorted(path.name for path in tmp_path.iterdir())
    assert kept == ["round-000004", "round-000006"]
    assert_same(run(method, resume=tmp_path / "round-000004"), undisturbed(method))


PLANS = [
    Faults(crashes=[CrashAt(worker=2, start=14, return_after=8)]),
    Faults(crashes=[CrashAt(worker=2, start=14)], outages=[Outage(worker=4, start=30, duration=9)]),
    Faults(hangs=[Hang(worker=0, start=11, duration=25)], rejoin_moments="reset"),
    Faults(crash_rate=1, mean_downtime="4s", outage_rate=60, mean_outage="2s"),
    Faults(
        stuck=[StuckTraining(worker=0, start=11, duration=25)],
        broken_paths=[BrokenPath(source=1, destination=3, start=30, duration=9)],
        coordinator_restarts=[CoordinatorRestart(start=20, duration=6)],
    ),
]


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("plan", range(len(PLANS)))
@pytest.mark.parametrize("method", [METHODS[2], METHODS[3]], ids=lambda m: m.name)
def test_a_run_that_is_stopped_wherever_faults_allow_it(method, plan, tmp_path):
    under_faults = partial(run, method, faults=PLANS[plan])
    assert_same(stopped_again_and_again(under_faults, tmp_path), under_faults())


@pytest.mark.extended
def test_a_worker_that_returns_after_a_resume_gets_its_donation_in_the_same_order(tmp_path):
    """Moments come from a file in another order than an optimizer makes them in.

    All parameters of this model are in one piece, so that its moments stand for large ones. Lossy
    links tell the order: whether a tensor is lost depends on its place.
    """

    def go(**more: Any) -> SimulationResult:
        return simulate(
            method=METHODS[2], task=Quadratic(num_parameters=50, num_workers=5), workers=5,
            rounds=7, seed=5, timing=TIMING, training=Training(learning_rate=0.02),
            network=Network(
                bandwidth="1MB/s", latency="500ms", deadline="60s", failure_probability=0.2
            ),
            faults=Faults(crashes=[CrashAt(worker=2, start=90, return_after=14)]), **more,
        )  # fmt: skip

    stops.interrupted(go, tmp_path, 1, "saved after round 2 of 7")
    resumed = go(resume=tmp_path)
    assert any(event["kind"] == "joined" for event in resumed.history)
    assert_same(resumed, go())


FAST = NETWORK.model_copy(update={"bandwidth": 1e9, "failure_probability": 0.0, "workers": ()})


@pytest.mark.extended
def test_a_resumed_run_has_its_workers_own_checkpoints_where_all_are_lost(tmp_path):
    """It was stopped between two planned ones, and one worker was away with older ones."""
    crashes = [CrashAt(worker=w, start=20.5, return_after=2) for w in range(5)]
    crashes += [CrashAt(worker=2, start=13.5, return_after=6.5)]
    given_ = {"network": FAST, "faults": Faults(crashes=crashes), "checkpoint_every": 2}
    whole = run(METHODS[2], **given_)
    assert [e["round"] for e in whole.history if e["kind"] == "resumed"] == [4] * 4
    interrupted(METHODS[2], tmp_path, 3, **given_)
    assert_same(run(METHODS[2], resume=tmp_path, **given_), whole)


def test_a_worker_that_died_before_it_could_leave_holds_up_no_checkpoint(tmp_path):
    """Its next process takes part again."""
    faults = Faults(
        leaves=[LeaveAt(worker=1, start=5.5)],
        crashes=[CrashAt(worker=1, start=6.5, return_after=3)],
    )
    interrupted(METHODS[2], tmp_path, 4, network=FAST, faults=faults)
    assert list(tmp_path.glob("round-*"))


@pytest.mark.extended
def test_resume_around_the_last_boundary_of_a_worker_that_leaves(tmp_path):
    leaves = partial(run, METHODS[2], faults=Faults(leaves=[LeaveAt(worker=1, start=5.5)]))
    assert_same(stopped_again_and_again(leaves, tmp_path), leaves())


@pytest.mark.extended
def test_a_worker_is_told_to_leave_after_a_resume_too_where_it_had_to_be_told_again(tmp_path):
    """The coordinator was away, and is back shortly before the boundary of the stop."""
    calm = run(METHODS[2], network=FAST)
    boundary_s = next(e["time_s"] for e in calm.history if e.get("round") == 3)
    faults = Faults(
        coordinator_restarts=[CoordinatorRestart(start=boundary_s - 2, duration=1.5)],
        leaves=[LeaveAt(worker=1, start=boundary_s - 0.6)],
    )
    whole = run(METHODS[2], faults=faults, network=FAST)
    assert whole.workers == (0, 2, 3, 4)
    interrupted(METHODS[2], tmp_path, 2, faults=faults, network=FAST)
    assert_same(run(METHODS[2], faults=faults, network=FAST, resume=tmp_path), whole)


moments = st.floats(min_value=0.5, max_value=60, allow_nan=False)
spans = st.floats(min_value=0.5, max_value=40, allow_nan=False)
victims = st.integers(0, 4)


@pytest.mark.extended
@settings(max_examples=by_tier(12), derandomize=True, phases=[Phase.explicit, Phase.generate])
@given(
    method=st.sampled_from(METHODS[1:]),
    after=st.integers(1, 5),
    faults=st.builds(
        Faults,
        outages=st.lists(
            st.builds(Outage, worker=victims, start=moments, duration=spans), max_size=1
        ),
        hangs=st.lists(st.builds(Hang, worker=victims, start=moments, duration=spans), max_size=1),
        crashes=st.lists(
            st.builds(CrashAt, worker=victims, start=moments, return_after=spans), max_size=2
        ),
        stuck=st.lists(
            st.builds(StuckTraining, worker=victims, start=moments, duration=spans), max_size=1
        ),
        coordinator_restarts=st.lists(
            st.builds(CoordinatorRestart, start=moments, duration=spans), max_size=1
        ),
    ),
)
def test_resume_under_any_fault_plan(method, after, faults, tmp_path_factory):
    folder = tmp_path_factory.mktemp("resume")
    try:
        whole = run(method, faults=faults)
        interrupted(method, folder, after, faults=faults)
    except RunFailed:
        return
    if not list(folder.glob("round-*")):
        return  # somebody died or returned at each boundary that was left
    assert_same(run(method, faults=faults, resume=folder), whole)


def test_another_configuration_is_refused_by_name(tmp_path):
    interrupted(METHODS[2], tmp_path, 2)
    other = DiLoCo(inner_steps=3, outer_momentum=0.5)
    with pytest.raises(ConfigError, match=r"method.outer_momentum was 0.9 and is now 0.5"):
        run(other, resume=tmp_path)
    with pytest.raises(ConfigError, match="no checkpoint in"):
        run(METHODS[2], resume=tmp_path / "nowhere")


def test_damaged_checkpoints_are_refused(tmp_path):
    interrupted(METHODS[2], tmp_path, 2)
    (folder,) = tmp_path.glob("round-*")
    state = folder / "state.json"
    text = state.read_text()
    state.write_text(text[: len(text) // 2])
    with pytest.raises(CheckpointError, match=r"state.json is damaged"):
        run(METHODS[2], resume=tmp_path)
    state.write_text(text)
    worker = folder / "worker-001.safetensors"
    whole = worker.read_bytes()
    worker.write_bytes(whole[:100])
    with pytest.raises(CheckpointError, match=r"worker-001.safetensors is damaged"):
        run(METHODS[2], resume=tmp_path)
    worker.write_bytes(whole)
    document = {**read_sealed(folder), "schema_version": 99}
    state.unlink()
    seal(folder, document)
    with pytest.raises(CheckpointError, match="schema 99"):
        run(METHODS[2], resume=tmp_path)


@pytest.mark.extended
def test_a_flipped_bit_in_the_newest_checkpoint_makes_a_run_go_on_from_the_older_one(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run(METHODS[2], checkpoint_dir=tmp_path, checkpoint_every=2)
    worker = tmp_path / "round-000006/worker-001.safetensors"
    data = bytearray(worker.read_bytes())
    data[-2] ^= 0x40
    worker.write_bytes(data)
    assert_same(run(METHODS[2], resume=tmp_path), undisturbed(METHODS[2]))
    assert f"{worker} is damaged" in caplog.text


@pytest.mark.extended
def test_a_full_disk_leaves_the_older_checkpoints_and_nothing_half_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    method = DiLoCo(inner_steps=2)
    whole = run(method)
    save_file, room = checkpoint.save_file, [16]  # files: two checkpoints of seven

    def save(tensors: dict[str, torch.Tensor], path: Path) -> None:
        room[0] -= 1
        if room[0] < 0:
            raise SafetensorError("I/O error: No space left on device (os error 28)")
        save_file(tensors, path)

    monkeypatch.setattr(checkpoint, "save_file", save)
    with pytest.raises(OSError, match=r"cannot write .*\w+.safetensors: .*No space left"):
        run(method, checkpoint_dir=tmp_path, checkpoint_every=1)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["round-000001", "round-000002"]
    monkeypatch.undo()
    assert run(method, resume=tmp_path).summary == whole.summary
