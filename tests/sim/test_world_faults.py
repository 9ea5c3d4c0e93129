"""Whole runs in the simulated world under faults: crashes, hangs, partitions, NaN."""

import asyncio
import gc
from typing import Any

import pytest
import torch
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from gossamer.errors import GossamerError, NonFiniteError, RunFailed
from gossamer.methods import (
    DataParallel,
    DecoupledDiLoCo,
    DiLoCo,
    EagerDiLoCo,
    FactoredGossip,
    LocalSGD,
    Method,
    SparseLoCo,
    StreamingDiLoCo,
)
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.membership import persistence as stored
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import (
    BrokenPath,
    CoordinatorRestart,
    CrashAt,
    Faults,
    Hang,
    LeaveAt,
    Outage,
    Partition,
    SlowPhase,
)
from gossamer.sim.listener import NullListener
from gossamer.sim.network.links import Network, WorkerLink
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.toy import PureNoise
from gossamer.training.settings import Training
from harnesses.tiers import by_tier
from harnesses.toy_tasks import Quadratic, TinyMLP

SGD = Training(optimizer="sgd", learning_rate=0.1, schedule="constant", clip_norm=0, weight_decay=0)
# One transfer of the model takes about as long as a round of training.
TIMING = Timing(step_time=1.0, parameters=1e6, payload_dtype="fp32")
NETWORK = Network(bandwidth="1MB/s", latency="50ms", deadline="60s")


def run(method: Method, **given_: Any) -> SimulationResult:
    given_.setdefault("task", PureNoise(40, dtype=torch.float64))
    given_.setdefault("training", SGD)
    given_.setdefault("timing", TIMING)
    given_.setdefault("network", NETWORK)
    given_.setdefault("measure", Measure(every=0))
    given_.setdefault("workers", 4)
    given_.setdefault("rounds", 8)
    return simulate(method=method, **given_)


GOSSIP = FactoredGossip(inner_steps=4, mix1="global", mix2="pair")
METHODS = [
    DataParallel(inner_steps=4),
    LocalSGD(inner_steps=4),
    DiLoCo(inner_steps=4),
    GOSSIP,
    FactoredGossip(inner_steps=4, mix1="pair", mix2="pair"),
    StreamingDiLoCo(inner_steps=4),
    EagerDiLoCo(inner_steps=4),
    SparseLoCo(inner_steps=4),
]


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.matrix
@pytest.mark.parametrize("policy", ["donor", "reset", "keep"])
@pytest.mark.parametrize("method", METHODS, ids=lambda m: m.name)
def test_a_crashed_worker_returns_with_its_donors_state(method, policy):
    faults = Faults(
        crashes=[CrashAt(worker=2, start=13.0, return_after=9.0)], rejoin_moments=policy
    )
    result = run(method, faults=faults, training=Training(clip_norm=0))
    joined = [event for event in result.history if event["kind"] == "joined"]
    assert [event["worker"] for event in joined] == [2]
    assert result.workers == (0, 1, 2, 3)
    assert [lost["worker"] for lost in result.summary["lost"]] == [2]
    if method.name in ("data_parallel", "local_sgd", "diloco"):
        assert all(torch.equal(result.parameters[0], row) for row in result.parameters)


@pytest.mark.extended
def test_a_returning_worker_has_the_moments_that_were_asked_for():
    """Its own are those of its last checkpoint: what was in memory ended with its process."""

    def moments_after(policy: str, every: int | None) -> float:
        faults = Faults(
            crashes=[CrashAt(worker=2, start=13.0, return_after=9.0)], rejoin_moments=policy
        )
        training = Training(clip_norm=0, warmup_steps=0)
        result = run(
            GOSSIP, faults=faults, training=training, rounds=7, checkpoint_every=every, seed=1
        )
        return float(result.parameters[2].sum())

    donors, own, none = (moments_after(policy, 1) for policy in ("donor", "keep", "reset"))
    assert len({donors, own, none}) == 3
    assert moments_after("keep", None) == none


@pytest.mark.extended
def test_a_crash_for_good_leaves_the_others_running():
    faults = Faults(crashes=[CrashAt(worker=1, start=10.0)])
    for method in METHODS:
        result = run(method, faults=faults, rounds=4)
        assert result.workers == (0, 2, 3), method
        rounds = [event for event in result.history if event["kind"] == "round"]
        assert rounds[-1]["workers"] == 3


def test_all_crashing_is_a_typed_failure():
    faults = Faults(crashes=[CrashAt(worker=w, start=5.0 + w) for w in range(4)])
    with pytest.raises(RunFailed, match="all workers are lost"):
        run(DiLoCo(inner_steps=4), faults=faults)


@pytest.mark.extended
def test_random_crashes_do_not_keep_a_run_going_whose_state_is_lost():
    class Impatient(NullListener):
        def on_event(self, kind, fields):
            assert fields.get("time_s", 0) < 10_000, "the simulation does not end"

    together = [CrashAt(worker=w, start=15.0, return_after=5.0) for w in range(4)]
    faults = Faults(crashes=together, crash_rate=10, mean_downtime=5.0)
    with pytest.raises(RunFailed, match=r"all workers are lost .* run\.checkpoint_every"):
        run(DiLoCo(inner_steps=4), faults=faults, listener=Impatient())
    assert run(DiLoCo(inner_steps=4), faults=faults, checkpoint_every=1).workers


def test_all_leaving_in_order_is_the_same_typed_failure():
    faults = Faults(leaves=[LeaveAt(worker=w, start=5.0 + w) for w in range(4)])
    with pytest.raises(RunFailed, match=r"all workers are lost .* shut down .*after"):
        run(DiLoCo(inner_steps=4), faults=faults)


@pytest.mark.parametrize(
    ("back", "told"),
    [
        pytest.param(9.0, 22.5, id="while its donor trains"),
        pytest.param(60.0, 74.0, id="too late for the last rounds"),
    ],
)
def test_a_worker_that_is_told_to_leave_before_it_has_a_state_leaves_at_once(back, told):
    crash = CrashAt(worker=2, start=13.0, return_after=back)
    result = run(
        DiLoCo(inner_steps=4),
        faults=Faults(crashes=[crash], leaves=[LeaveAt(worker=2, start=told)]),
    )
    assert result.workers == (0, 1, 3)
    _, left = (event for event in result.history if event["kind"] == "lost")
    assert "shut down" in left["reason"] and "before it had anything" in left["reason"]
    assert told < left["time_s"] < told + 1
    assert [lost["cause"] for lost in result.summary["lost"]] == ["crash"]


def test_a_slow_worker_that_leaves_is_in_the_report_of_its_last_round():
    """The others are rounds ahead of it by then."""
    result = run(
        FactoredGossip(inner_steps=4, mix1="none", mix2="none"),
        timing=TIMING.model_copy(update={"speeds": (1.0, 0.3, 1.0, 1.0)}),
        faults=Faults(leaves=[LeaveAt(worker=1, start=5.0)]),
    )
    rounds = [event for event in result.history if event["kind"] == "round"]
    assert sorted(event["round"] for event in rounds) == [*range(1, 9)]
    ended = next(event["reason"] for event in result.history if event["kind"] == "lost")
    workers = {event["round"]: event["workers"] for event in rounds}
    assert "shut down" in ended and "after 3 rounds" in ended
    assert [workers[index] for index in range(1, 9)] == [4, 4, 4, 3, 3, 3, 3, 3]


def test_rounds_are_reported_where_a_joiner_never_gets_a_state_in_time():
    """News takes as long as a round, so that each donor has passed the boundary already."""
    result = run(
        FactoredGossip(inner_steps=1, mix1="none", mix2="none"),
        timing=Timing(step_time=0.3),
        network=Network(latency=0.3, deadline=60),
        faults=Faults(crashes=[CrashAt(worker=2, start=2.0, return_after=1.0)]),
        rounds=30,
    )
    assert result.workers == (0, 1, 3)
    rounds = [event["round"] for event in result.history if event["kind"] == "round"]
    assert rounds == [*range(1, 31)]


def test_the_boundary_that_all_go_back_to_is_not_reported_again():
    result = run(
        DiLoCo(inner_steps=4),
        network=NETWORK.model_copy(update={"bandwidth": 1e9}),
        faults=Faults(crashes=[CrashAt(worker=w, start=33, return_after=2) for w in range(4)]),
        checkpoint_every=1,
    )
    assert [e["round"] for e in result.history if e["kind"] == "resumed"] == [7] * 4
    rounds = [event for event in result.history if event["kind"] == "round"]
    assert [event["round"] for event in rounds] == [*range(1, 9)]
    assert all(event["train_loss"] is not None for event in rounds)


def test_a_boundary_is_measured_as_a_worker_passed_it_though_it_has_joined_again_since():
    def disagreements(return_after: float | None) -> list[float]:
        """Worker 3 passes the boundary after round 3 when worker 2 is back in a later round."""
        result = run(
            FactoredGossip(inner_steps=4, mix1="none", mix2="none"),
            timing=TIMING.model_copy(update={"speeds": (1.0, 1.0, 1.0, 0.3)}),
            faults=Faults(crashes=[CrashAt(worker=2, start=13.0, return_after=return_after)]),
            measure=Measure(every=1),
            rounds=20,
        )
        return [e["consensus_l2"] for e in result.history if e["kind"] == "measure"]

    assert disagreements(return_after=1.0)[:3] == disagreements(return_after=None)[:3]


def test_no_average_is_repeated_for_a_worker_that_leaves():
    """The others have its vote on the last one, though it hears theirs before that arrives."""
    slow = WorkerLink(worker=1, upload=1e8, download=2e5)
    result = run(
        DiLoCo(inner_steps=4),
        network=NETWORK.model_copy(update={"workers": (slow,)}),
        faults=Faults(leaves=[LeaveAt(worker=1, start=5.0)]),
    )
    assert result.workers == (0, 2, 3)
    assert result.summary["retries"] == result.summary["failed_transfers"] == 0


def test_an_average_whose_last_vote_is_lost_is_repeated_without_a_worker_that_has_left():
    """Worker 1 hears all votes of its last average, and its own does not arrive."""
    cut = BrokenPath(source=1, destination=0, start=16.12, duration=500.0)
    faults = Faults(leaves=[LeaveAt(worker=1, start=5.0)], broken_paths=[cut])
    result = run(DiLoCo(inner_steps=4), workers=2, faults=faults)
    assert result.workers == (0,)
    assert 0 < result.summary["retries"] < 5


@pytest.mark.extended
@pytest.mark.parametrize(("start", "loses_store"), [(3.0, False), (9.5, True)])
def test_workers_that_were_all_lost_find_their_syncer_after_the_coordinators_restart(
    start, loses_store
):
    restart = CoordinatorRestart(start=start, duration=1.0, loses_store=loses_store)
    crashes = [CrashAt(worker=w, start=9.0 + w / 10, return_after=3.0) for w in range(4)]
    result = run(
        DecoupledDiLoCo(inner_steps=4, fragments=1),
        network=NETWORK.model_copy(update={"bandwidth": 1e9}),
        faults=Faults(coordinator_restarts=[restart], crashes=crashes),
        checkpoint_every=1,
    )
    assert result.workers == (0, 1, 2, 3)
    assert {lost["worker"] for lost in result.summary["lost"]} == {0, 1, 2, 3}


def test_a_restart_of_the_coordinator_within_another_can_lose_the_store(monkeypatch):
    rebuilt, rebuild = [], stored.rebuild

    def noted(*args: Any, **given_: Any) -> Any:
        rebuilt.append(given_["now_s"])
        return rebuild(*args, **given_)

    monkeypatch.setattr(stored, "rebuild", noted)
    restarts = [
        CoordinatorRestart(start=3.0, duration=3.0),
        CoordinatorRestart(start=5.0, duration=3.0, loses_store=True),
    ]
    run(DiLoCo(inner_steps=4), faults=Faults(coordinator_restarts=restarts))
    assert rebuilt == [8.0]


@pytest.mark.extended
def test_a_short_hang_only_delays_and_a_long_one_costs_the_membership():
    short = run(DiLoCo(inner_steps=4), faults=Faults(hangs=[Hang(worker=3, start=1, duration=20)]))
    assert not [e for e in short.history if e["kind"] in ("lost", "joined")]
    calm = run(DiLoCo(inner_steps=4))
    # Late, it has all contributions at once, and its results share its link with its own: 3 s.
    assert 19.9 < short.summary["time_s"] - calm.summary["time_s"] < 23.1
    assert torch.equal(short.parameters, calm.parameters)
    long = run(
        DiLoCo(inner_steps=4),
        faults=Faults(hangs=[Hang(worker=3, start=6, duration=200)]),
        rounds=25,
    )
    events = [e["kind"] for e in long.history if e["kind"] in ("lost", "joined")]
    assert events == ["lost", "joined"]
    assert long.workers == (0, 1, 2, 3)
    assert all(torch.equal(long.parameters[0], row) for row in long.parameters)


@pytest.mark.parametrize(("keepalive", "causes"), [(0.5, ["silent"]), (8.0, [])])
def test_the_coordinator_has_the_patience_of_the_networks_keepalive(keepalive, causes):
    """An outage of 3 s, in which an all-reduce is repeated or merely late."""
    result = run(
        DataParallel(inner_steps=4),
        network=NETWORK.model_copy(update={"keepalive": keepalive}),
        faults=Faults(outages=[Outage(worker=3, start=6, duration=3)]),
        rounds=3,
    )
    assert [lost["cause"] for lost in result.summary["lost"]] == causes


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize("method", METHODS, ids=lambda m: m.name)
def test_a_partition_ends_and_both_sides_go_on(method):
    faults = Faults(partitions=[Partition(groups=[[0, 1], [2, 3]], start=9, duration=30)])
    result = run(method, faults=faults, rounds=9)
    assert result.summary["rounds"] == 9
    assert result.workers == (0, 1, 2, 3)
    assert result.summary["failed_transfers"] > 0


class Poisoned:
    """A task whose loss is NaN for one worker from some step on."""

    def __init__(self, worker: int, step: int) -> None:
        self._task = TinyMLP(dtype=torch.float64)
        self._worker, self._step = worker, step
        self.build, self.eval_batches = self._task.build, self._task.eval_batches

    def train_batch(self, worker: int, step: int) -> Any:
        bad = worker == self._worker and step >= self._step
        return self._task.train_batch(worker, step), float("nan") if bad else 1.0

    def loss(self, model: Any, batch: Any) -> Any:
        if isinstance(batch[1], float):
            return self._task.loss(model, batch[0]) * batch[1]
        return self._task.loss(model, batch)


@pytest.mark.sampled
@pytest.mark.parametrize("method", METHODS, ids=lambda m: m.name)
def test_nan_in_one_worker_never_reaches_another_and_is_reported(method):
    result = run(method, task=Poisoned(worker=1, step=9), rounds=5)
    assert result.workers == (0, 2, 3)
    for worker in result.workers:
        assert torch.isfinite(result.parameters[worker]).all()
    (lost,) = result.summary["lost"]
    assert lost["worker"] == 1 and lost["cause"] == "non_finite"
    assert "training loss of worker 1 is not finite after 9 inner steps" in lost["reason"]


def test_nan_in_the_only_worker_fails_the_run_with_its_cause():
    with pytest.raises(RunFailed, match="training loss of worker 0 is not finite"):
        run(DiLoCo(inner_steps=4), workers=1, task=Poisoned(worker=0, step=2))


def test_a_corrupted_payload_is_never_used():
    result = run(GOSSIP, network=NETWORK.model_copy(update={"corruption_probability": 0.3}))
    assert result.summary["failed_transfers"] > 0
    assert torch.isfinite(result.parameters).all()


def test_a_typed_failure_says_what_repeats_it():
    with pytest.raises(RunFailed) as caught:
        run(DiLoCo(inner_steps=4), seed=7, faults=Faults(crashes=[CrashAt(worker=0, start=1)]),
            workers=1)  # fmt: skip
    notes = "\n".join(caught.value.__notes__)
    assert "seed 7" in notes and "worker 0: crashes, for good" in notes
    assert isinstance(caught.value, GossamerError) and not isinstance(caught.value, NonFiniteError)


moments = st.floats(min_value=0.5, max_value=90, allow_nan=False)
spans = st.floats(min_value=0.5, max_value=150, allow_nan=False)
victims = st.integers(0, 3)

fault_plans = st.builds(
    Faults,
    outages=st.lists(st.builds(Outage, worker=victims, start=moments, duration=spans), max_size=2),
    partitions=st.lists(
        st.builds(
            Partition,
            groups=st.sampled_from([[[0, 1], [2, 3]], [[0], [1, 2, 3]], [[0, 2], [1]]]),
            start=moments,
            duration=spans,
        ),
        max_size=1,
    ),
    slow=st.lists(
        st.builds(SlowPhase, worker=victims, start=moments, duration=spans, factor=st.just(3.0)),
        max_size=1,
    ),
    hangs=st.lists(st.builds(Hang, worker=victims, start=moments, duration=spans), max_size=2),
    crashes=st.lists(
        st.builds(CrashAt, worker=victims, start=moments, return_after=st.one_of(st.none(), spans)),
        max_size=3,
    ),
    rejoin_moments=st.sampled_from(["donor", "reset", "keep"]),
)
networks = st.builds(
    Network,
    bandwidth=st.just("1MB/s"),
    latency=st.sampled_from([0.0, 0.05]),
    failure_probability=st.sampled_from([0.0, 0.1]),
    failure_unit=st.sampled_from(["worker", "transfer", "step", "collective"]),
    corruption_probability=st.sampled_from([0.0, 0.05]),
    deadline=st.sampled_from(["20s", "60s"]),
)


@pytest.mark.extended
@settings(max_examples=by_tier(15), derandomize=True, phases=[Phase.explicit, Phase.generate])
@given(
    faults=fault_plans,
    network=networks,
    method=st.sampled_from(METHODS),
    seed=st.integers(0, 1000),
)
def test_every_fault_plan_ends_in_a_result_or_a_typed_error(faults, network, method, seed):
    try:
        result = run(method, faults=faults, network=network, seed=seed, rounds=6)
    except RunFailed:
        return
    summary = result.summary
    assert result.workers
    # Six rounds take a minute of work. Every wait is bounded by the deadline, however unlucky.
    assert summary["time_s"] < 10_000
    assert torch.isfinite(result.parameters).all()
    assert 0 < summary["utilization"] <= 1


def test_a_link_that_fails_during_the_vote_sends_the_one_left_behind_to_a_donor():
    result = run(
        LocalSGD(inner_steps=2),
        task=Quadratic(num_workers=4, num_parameters=30, heterogeneity=1.0),
        rounds=6,
        network=Network(
            latency=0.1, deadline=20, bandwidth=400,
            workers=[{"worker": 1, "latency": 0.37}, {"worker": 0, "bandwidth": 150}],
        ),
        timing=Timing(speeds=[1, 1.3, 0.9, 1.1]),
        faults=Faults(partitions=[Partition(groups=[[0]], start=2.0612818605037084, duration=4)]),
    )  # fmt: skip
    causes = [event.get("cause") for event in result.history if event["kind"] == "lost"]
    assert causes == ["out_of_sync"]
    assert result.workers == (0, 1, 2, 3)
    assert all(torch.equal(result.parameters[0], row) for row in result.parameters)


class DonorsTasks(NullListener):
    """Counts the donors' tasks that are there at each boundary, done or not."""

    def __init__(self) -> None:
        self.most = 0

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "round":
            tasks = [o for o in gc.get_objects() if type(o) is asyncio.Task]
            self.most = max(self.most, sum(task.get_name() == "donor" for task in tasks))


@pytest.mark.extended
def test_what_a_donor_has_sent_takes_no_memory_afterwards():
    crashes = [CrashAt(worker=2, start=13.0 + 80 * k, return_after=9.0) for k in range(5)]
    seen = DonorsTasks()
    result = run(GOSSIP, faults=Faults(crashes=crashes), rounds=38, listener=seen)
    assert sum(event["kind"] == "joined" for event in result.history) == len(crashes)
    assert seen.most <= 2


class Broken(TinyMLP):
    def loss(self, model: Any, batch: Any) -> Any:
        raise ValueError("mine")


def test_an_error_of_the_users_own_task_is_raised_as_it_is():
    with pytest.raises(ValueError, match=r"^mine$"):
        run(DiLoCo(inner_steps=4), task=Broken())


def test_a_worker_that_hangs_for_good_is_reported():
    hang = Faults(hangs=[Hang(worker=1, start=0.05, duration=1000)])
    result = run(
        FactoredGossip(inner_steps=1, mix1="none", mix2="none"), workers=2, faults=hang,
        timing=Timing(speeds=[0.01, 1]), network=Network(deadline="5s"),
    )  # fmt: skip
    assert [lost["worker"] for lost in result.summary["lost"]] == [1]
    assert result.workers == (0,)
