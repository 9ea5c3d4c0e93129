"""Syncers that lose their disks go on from a learner's values; those that stay away spoil a run."""

import asyncio
import copy
from dataclasses import fields
from typing import Any

import pytest
import torch

from gossamer.comm.context import Context, MethodState
from gossamer.methods import AsyncDiLoCo, DecoupledDiLoCo, Method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, LeaveAt, Outage
from gossamer.sim.network.links import Network, PairLink
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses.accounts import AccountedDiLoCo
from harnesses.listeners import Warnings
from harnesses.progress_cases import LONG_DEADLINE_S, ProgressCase
from harnesses.tiers import scheduled
from harnesses.toy_tasks import TinyMLP

WORKERS = 2
CRASH_S = 25.5


def run(
    method: Method, *, crashing: tuple[int, ...], faults: Any = None, **training: Any
) -> tuple[SimulationResult, list[str]]:
    """Return the result and the warnings of a run in which these syncers are away for 3 s."""
    crashes = [CrashAt(worker=WORKERS + s, start=CRASH_S, return_after=3.0) for s in crashing]
    heard = Warnings()
    result = simulate(
        method=method,
        task=TinyMLP(num_hidden=4, dtype=torch.float64),
        training=Training(workers=WORKERS, rounds=12, learning_rate=0.02, **training),
        network=Network(bandwidth="10Gbit/s", latency="1ms", deadline="10s"),
        timing=Timing(step_time=1.0),
        faults=Faults(crashes=tuple(crashes), **(faults or {})),
        measure=Measure(every=0),
        listener=heard,
    )
    return result, heard.said


def forgetful(kind: type[Method], *, disk: str) -> type[Method]:
    """Return the method with syncers that return with no disk ("lost") or their first ("old")."""
    first: dict[int, MethodState] = {}

    class Forgetful(kind):  # type: ignore[valid-type, misc]
        async def run_syncer(self, ctx: Context, state: MethodState) -> None:
            if ctx.worker not in first:
                first[ctx.worker] = copy.deepcopy(state)
            else:
                for field in fields(state):
                    setattr(state, field.name, getattr(first[ctx.worker], field.name))
                if disk == "lost":
                    state.note_lost()
            await super().run_syncer(ctx, state)

    return Forgetful


SHARDS = {"fragments": 2, "syncers": 2}
COPIES = {**SHARDS, "syncers_divide": "learners"}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "given", "crashing", "disk"),
    [
        (AsyncDiLoCo, {}, (0,), "lost"),
        (DecoupledDiLoCo, {"fragments": 2}, (0,), "old"),
        (DecoupledDiLoCo, COPIES, (0, 1), "lost"),
        *scheduled(
            (AsyncDiLoCo, {}, (0,), "old"),
            (DecoupledDiLoCo, {"fragments": 1}, (0,), "lost"),
            (DecoupledDiLoCo, {"fragments": 2, "codec": "bf16"}, (0,), "lost"),
            (DecoupledDiLoCo, {"fragments": 2, "quorum": 2}, (0,), "lost"),
            (DecoupledDiLoCo, SHARDS, (1,), "lost"),
        ),
    ],
)
def test_it_ends_near_the_model_of_a_syncer_that_has_kept_its_disk(
    kind: type[Method], given: dict[str, Any], crashing: tuple[int, ...], disk: str
) -> None:
    """Without momentum nothing is lost. A small outer rate would keep a return to the seed."""
    given = {"inner_steps": 4, "outer_momentum": 0.0, "outer_learning_rate": 0.2, **given}
    kept, _ = run(kind(**given), crashing=crashing)
    lost, warnings = run(forgetful(kind, disk=disk)(**given), crashing=crashing)
    start = simulate(
        method=kind(**given),
        task=TinyMLP(num_hidden=4, dtype=torch.float64),
        training=Training(workers=WORKERS, rounds=1, learning_rate=1e-12),
    )
    moved = (kept.parameters - start.parameters).norm()
    assert (lost.parameters - kept.parameters).norm() < 0.2 * moved
    assert sum("starts again from the weights of worker" in w for w in warnings) == len(crashing)


@pytest.mark.extended
@pytest.mark.parametrize(
    "given", [{}, {"syncers": 2}, *scheduled({"quorum": 2}, {"due_steps": 2})], ids=str
)
def test_a_syncer_without_its_disk_merges_each_fragment_in_each_round_again(
    given: dict[str, Any],
) -> None:
    crash = CrashAt(worker=WORKERS, start=9.5, return_after=4.0, loses_disk=True)
    far = PairLink(source=0, destination=WORKERS, latency=0.1)
    method = AccountedDiLoCo(inner_steps=4, **given)
    network = Network(pairs=[far], deadline=LONG_DEADLINE_S)
    ProgressCase(0, method, WORKERS, network, Faults(crashes=[crash]), quiet_s=13.5).verify()


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("down", ["none", "int8"])
@pytest.mark.parametrize("given", [{}, {"due_steps": 1}, {"quorum": 2}, COPIES], ids=str)
def test_syncers_recover_the_merges_since_their_checkpoints(
    given: dict[str, Any], down: str
) -> None:
    """The accounts refuse a merge into older values than a learner has, and tokens merged twice."""
    method = AccountedDiLoCo(inner_steps=4, codec_down=down, **given)
    crashes = [
        CrashAt(worker=WORKERS + index, start=21.5, return_after=2.0)
        for index in range(method.syncers)
    ]
    heard = Warnings()
    result = simulate(
        method=method,
        task=TinyMLP(num_hidden=4),
        workers=WORKERS,
        rounds=10,
        network=Network(latency="10ms", deadline="100s"),
        timing=Timing(step_time=1.0),
        faults=Faults(crashes=crashes),
        measure=Measure(every=0),
        checkpoint_every=3,
        listener=heard,
    )
    accounts = method.accounts
    accounts.check(result)
    assert sum("from the weights of worker" in line for line in heard.said) == method.syncers
    last = {p: shares for (p, _), shares in sorted(accounts.contents.items())}
    assert set().union(*last.values()) == set(accounts.shares) and not accounts.undone
    late = {(share.learner, share.fragment) for share in accounts.shares if share.at_s > 32}
    assert len(late) == WORKERS * len(last) and result.summary["time_s"] < 50
    if given in ({}, COPIES):  # the paper's rule overwrites steps in any case
        assert result.summary["records"]["discarded_tokens"]["mean"] == 0


@pytest.mark.extended
def test_where_syncers_hold_copies_another_one_gives_the_momentum_too() -> None:
    given = {"inner_steps": 4, **COPIES}
    kept, _ = run(DecoupledDiLoCo(**given), crashing=(0,))
    lost, warnings = run(forgetful(DecoupledDiLoCo, disk="lost")(**given), crashing=(0,))
    assert (lost.parameters - kept.parameters).norm() < 0.02 * kept.parameters.norm()
    assert not warnings  # no learner was asked


def test_the_tokens_of_learners_that_have_left_still_count() -> None:
    given: dict[str, Any] = {
        "crashing": (0,),
        "faults": {"leaves": (LeaveAt(worker=1, start=20.0),)},
        "tokens": 70 * TinyMLP().units_per_batch,
    }
    kept, _ = run(DecoupledDiLoCo(inner_steps=4), **given)
    lost, _ = run(forgetful(DecoupledDiLoCo, disk="lost")(inner_steps=4), **given)
    # What was trained while the syncer was away and restoring may be trained once more.
    assert 0 <= lost.summary["samples"] - kept.summary["samples"] <= 6 * TinyMLP().units_per_batch


def spoilt(method: Method, faults: Faults, *, deadline: str, rounds: int = 12) -> list[str]:
    """Return the causes for which workers call their results spoilt."""
    heard = Warnings()
    simulate(
        method=method,
        task=TinyMLP(),
        workers=WORKERS,
        rounds=rounds,
        network=Network(bandwidth="10Gbit/s", deadline=deadline),
        timing=Timing(step_time=1.0),
        faults=faults,
        numerics="none",
        listener=heard,
    )
    return [warning for warning in heard.said if "without a merge" in warning]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "syncer"),
    [
        (AsyncDiLoCo(inner_steps=4), 0),
        (DecoupledDiLoCo(inner_steps=4), 0),
        (DecoupledDiLoCo(inner_steps=4, **SHARDS), 1),
    ],
)
def test_a_run_is_spoilt_if_it_ends_without_merges(method: Method, syncer: int) -> None:
    place = WORKERS + syncer
    gone = Faults(crashes=[CrashAt(worker=place, start=CRASH_S)])
    causes = spoilt(method, gone, deadline="1h")  # also within one deadline
    assert len(causes) == WORKERS and all(f"syncer {syncer}: it is away" in c for c in causes)
    cut = Faults(outages=[Outage(worker=place, start=9, duration=1e6)])
    causes = spoilt(method, cut, deadline="10s")
    assert causes and all("the link to it is broken" in cause for cause in causes)
    back = Faults(crashes=[CrashAt(worker=place, start=5, return_after=30)])
    assert not spoilt(method, back, deadline="10s")


def test_a_run_is_sound_while_another_syncer_stands_in() -> None:
    gone = Faults(crashes=[CrashAt(worker=WORKERS, start=CRASH_S)])
    assert not spoilt(DecoupledDiLoCo(inner_steps=4, **COPIES), gone, deadline="10s")


@pytest.mark.parametrize("method", [AsyncDiLoCo(inner_steps=4), DecoupledDiLoCo(inner_steps=4)])
def test_a_run_of_one_round_is_spoilt_if_nothing_was_merged(method: Method) -> None:
    gone = Faults(crashes=[CrashAt(worker=WORKERS, start=0.5)])
    cut = Faults(outages=[Outage(worker=WORKERS, start=0.5, duration=1e6)])
    for faults in (gone, cut):
        assert len(spoilt(method, faults, deadline="3s", rounds=1)) == WORKERS
    assert not spoilt(method, Faults(), deadline="3s", rounds=1)


def test_a_run_that_ends_within_a_deadline_and_before_its_first_merge_only_warns() -> None:
    heard = Warnings()
    simulate(
        method=DecoupledDiLoCo(inner_steps=4, due_steps=2),
        task=TinyMLP(),
        workers=WORKERS,
        rounds=1,
        network=Network(bandwidth="10Gbit/s", latency="500ms", deadline="10s"),
        timing=Timing(step_time=0.01),
        numerics="none",
        listener=heard,
    )
    assert sum("before its first merge" in line for line in heard.said) == WORKERS
    assert not any("without a merge" in line for line in heard.said)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("faults", "is_spoilt"),
    [
        (Faults(crashes=[CrashAt(worker=WORKERS, start=9.5)]), True),
        (Faults(crashes=[CrashAt(worker=WORKERS, start=46.5)]), True),
        (Faults(outages=[Outage(worker=WORKERS, start=9.5, duration=1e6)]), True),
        (Faults(crashes=[CrashAt(worker=WORKERS, start=9.5, return_after=20)]), False),
    ],
)
def test_a_run_by_tokens_ends_without_its_syncer(faults: Faults, is_spoilt: bool) -> None:
    class Bounded(DecoupledDiLoCo):
        async def run(self, ctx: Context, state: MethodState) -> None:
            async with asyncio.timeout(100):
                await super().run(ctx, state)

    heard, tokens = Warnings(), WORKERS * 48 * TinyMLP().units_per_batch
    result = simulate(
        method=Bounded(inner_steps=4),
        task=TinyMLP(),
        training=Training(workers=WORKERS, rounds=12, tokens=tokens),
        network=Network(bandwidth="10Gbit/s", deadline="10s"),
        timing=Timing(step_time=1.0),
        faults=faults,
        numerics="none",
        listener=heard,
    )
    assert sum("waited for a syncer's count" in line for line in heard.said) == WORKERS
    assert sum("without a merge" in line for line in heard.said) == WORKERS * is_spoilt
    assert tokens <= result.summary["samples"] <= 1.3 * tokens


def test_a_worker_that_waits_for_a_slow_server_keeps_its_place() -> None:
    class Slow(AsyncDiLoCo):
        async def _answer(self, ctx: Any, *more: Any) -> None:
            seen, until_s = 0, ctx.now() + 55
            while ctx.now() < until_s:
                seen = await ctx.mail(seen, until_s - ctx.now())
            await super()._answer(ctx, *more)

    result = simulate(
        method=Slow(inner_steps=4),
        task=TinyMLP(),
        workers=WORKERS,
        rounds=8,
        network=Network(bandwidth="10Gbit/s", deadline="10s"),
        timing=Timing(step_time=1.0, speeds=(1.0, 0.3)),
        numerics="none",
    )
    assert result.summary["time_s"] > 8 * 30  # waits of more than two deadlines
    assert not [event for event in result.history if event["kind"] == "lost"]
    assert result.workers == (0, 1)


@pytest.mark.parametrize("ahead", [0, 20])
def test_a_syncer_says_that_it_waits_for_learners_that_are_rounds_behind(ahead: int) -> None:
    class Ahead(DecoupledDiLoCo):
        async def run_syncer(self, ctx: Context, state: Any) -> None:
            state.step = ahead
            await super().run_syncer(ctx, state)

    _, warnings = run(Ahead(inner_steps=4, fragments=2, quorum=WORKERS), crashing=())
    said = [warning for warning in warnings if "syncer 0" in warning]
    assert len(said) == bool(ahead) and all(f"step {ahead}" in warning for warning in said)
