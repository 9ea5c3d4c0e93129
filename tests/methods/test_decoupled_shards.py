"""Syncers that each have learners of their own, and keep copies of one state alike."""

import asyncio
from typing import Any
from unittest import mock

import pytest
import torch
from pydantic import PrivateAttr

from gossamer.cluster.job import Job
from gossamer.comm.context import Context, MethodState
from gossamer.comm.mixing.fragments import Fragment, Schedule
from gossamer.decoupled.letters import LetterContext
from gossamer.errors import ConfigError, Interrupted
from gossamer.methods import DecoupledDiLoCo
from gossamer.methods.base import state_of
from gossamer.methods.decoupled_diloco import SyncerState
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults, Outage
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult
from gossamer.training.settings import Training
from harnesses.accounts import AccountedDiLoCo
from harnesses.decoupled_runs import mean, run, total
from harnesses.listeners import Warnings
from harnesses.toy_tasks import TinyMLP

STEADY = Timing(step_time=1.0)
H, M = 6, 3
SHARDED: dict[str, Any] = {"inner_steps": H, "syncers": M, "syncers_divide": "learners"}


class Copied(DecoupledDiLoCo):
    """The method, with the newest state of each syncer at hand."""

    _states: dict[int, SyncerState] = PrivateAttr(default_factory=dict)
    _parts: tuple[Fragment, ...] = PrivateAttr(default=())

    async def run_syncer(self, ctx: Context, state: MethodState) -> None:
        self._states[ctx.worker] = state_of(SyncerState, state)
        self._parts = self.cut(ctx.replica.layout)
        await super().run_syncer(ctx, state)

    def check_copies(self) -> None:
        """What is of one version has the same bits, and nobody is behind by more than a cycle."""
        first, *others = self._states.values()
        for other in others:
            assert int((first.versions - other.versions).abs().max()) <= H + 1
            for part in self._parts:
                if first.versions[part.index] == other.versions[part.index]:
                    for span in part.slices:
                        assert torch.equal(first.point[span], other.point[span])
                        assert torch.equal(first.momentum[span], other.momentum[span])


def sharded(method: DecoupledDiLoCo, **given: Any) -> SimulationResult:
    return run(method, workers=M, timing=STEADY, **given)


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("settings", [{"quorum": M}, {}, {"merge": "average", "syncers": 2}])
@pytest.mark.parametrize("due_steps", [None, 2])
def test_without_a_codec_it_is_the_one_syncer_bit_for_bit(
    settings: dict[str, Any], due_steps: int | None
) -> None:
    overwrites = due_steps is not None or "quorum" in settings
    settings = {**settings, "due_steps": due_steps}
    many = sharded(DecoupledDiLoCo(**{**SHARDED, **settings}), rounds=3)
    settings.pop("syncers", None)
    one = sharded(DecoupledDiLoCo(inner_steps=H, **settings), rounds=3)
    assert torch.equal(many.parameters, one.parameters)
    for name in ("merged_tokens", "discarded_tokens", "pending_tokens"):
        assert total(many, name) == total(one, name)
        assert (total(one, name) > 0) == (overwrites or name == "merged_tokens")


@pytest.mark.extended
@pytest.mark.parametrize("due_steps", [None, 2])
def test_int4_goes_both_ways_between_syncers_and_nowhere_else(due_steps: int | None) -> None:
    method = Copied(**SHARDED, fragments=4, codec="int4", error_feedback=True, due_steps=due_steps)
    result = sharded(method, rounds=4)
    method.check_copies()
    kinds, size = result.summary["bytes_by_kind"], result.summary["parameters"]
    merges = result.summary["records"]["merged_learners"]["count"]
    cycles = merges / 4  # fragments
    for kind, numbers in (("share", 5), ("merged", 4 + M)):
        # Half a byte a value, a scale of 2 bytes and the note for each fragment.
        whole = (M - 1) * cycles * (size / 2 + 4 * (2 + 8 * numbers))
        assert kinds[kind] == pytest.approx(whole, rel=0.1)
    assert kinds["update"] > M * (cycles - 1) * 8 * size  # fp64, as the model is


@pytest.mark.extended
def test_a_syncer_that_dies_stops_nobody_and_catches_up() -> None:
    """The next one serves its learner and merges its fragments meanwhile."""
    away = Faults(crashes=(CrashAt(worker=M + 1, start=12.5, return_after=20.0),))
    method = Copied(**SHARDED)
    whole, less = (
        sharded(DecoupledDiLoCo(**SHARDED), rounds=9),
        sharded(method, rounds=9, faults=away),
    )
    merges = [r.summary["records"]["merged_learners"]["count"] for r in (whole, less)]
    assert merges[1] >= merges[0] - 2
    assert mean(less, "merged_learners") > M - 0.3
    assert less.summary["utilization"] == pytest.approx(1.0, abs=0.01)
    method.check_copies()
    assert float((less.parameters - less.parameters[0]).abs().max()) < 0.5


def test_a_syncer_that_is_gone_for_good_is_replaced() -> None:
    gone = Faults(crashes=(CrashAt(worker=M, start=8.5),))
    result = sharded(DecoupledDiLoCo(**SHARDED), rounds=6, faults=gone)
    updates = [e for e in result.ledger.entries() if e.kind == "update" and e.receiver == 0]
    assert {e.sender for e in updates} == {M, M + 1}
    assert mean(result, "merged_learners") > M - 0.4


def test_lost_results_are_asked_for() -> None:
    """Syncer 2 hears nothing of the others for four cycles, and merges what it can alone."""
    cut = Faults(outages=(Outage(worker=M + 2, start=9.5, duration=4.0 * H),))
    method = Copied(**SHARDED, fragments=4)
    result = sharded(method, rounds=8, faults=cut)
    method.check_copies()
    assert result.summary["bytes_by_kind"]["whole"] > 0


def test_a_learner_that_is_away_has_weight_zero_and_every_token_is_accounted_for() -> None:
    away = Faults(crashes=(CrashAt(worker=1, start=10.0, return_after=9.0),))
    method = AccountedDiLoCo(**SHARDED, codec="int8")
    lossy = Network(bandwidth="1Gbit/s", latency="50ms", failure_probability=0.05,
                    failure_unit="transfer")  # fmt: skip
    result = sharded(method, rounds=6, faults=away, network=lossy)
    method.accounts.check(result)
    assert 1.5 < mean(result, "merged_learners") < M


def test_what_a_learner_gives_the_syncer_beside_it_is_on_no_link() -> None:
    """With a line for half a value in a step's time, all learners are in all merges."""
    size = run(DecoupledDiLoCo(inner_steps=H), workers=1, rounds=1).summary["parameters"]
    thin = Network(bandwidth=2.0 * size)
    many = sharded(DecoupledDiLoCo(**SHARDED, codec="int4", due_steps=2), rounds=4, network=thin)
    one = sharded(DecoupledDiLoCo(inner_steps=H, codec="int4", due_steps=2), rounds=4, network=thin)
    assert mean(many, "merged_learners") > mean(one, "merged_learners")


def test_a_resumed_syncer_tells_of_what_it_has_merged_for_another() -> None:
    """That one had counted ahead: at the step after its last merge another fragment is due."""
    method = DecoupledDiLoCo(**SHARDED, fragments=3)
    _, (replica,) = Job(method, TinyMLP(), Training(workers=M)).build_engine().new_replicas(1)
    state = method.init_syncer(replica, M)
    state.step, state.newest, state.versions[1] = 10, 1, 10
    assert Schedule(3, H).due(state.step) == 2
    ctx = mock.MagicMock(
        worker=M, num_workers=M, syncers=(M, M + 1, M + 2), continues=True, tokens=None,
        replica=replica, encoding=method.encoding(state), num_rounds=4, batch_divisor=1,
        connected=lambda: (0, 1, 2), joining=tuple, present_syncers=lambda: (M,),
        now=lambda: 0.0, poll=lambda *_: None, arrived=tuple,
        mail=mock.AsyncMock(side_effect=Interrupted),
    )  # fmt: skip
    ctx.__class__ = LetterContext
    ctx.compute = mock.AsyncMock(side_effect=lambda work, *args: work(*args))
    with pytest.raises(Interrupted):
        asyncio.run(method.run_syncer(ctx, state))
    told = [call.kwargs["part"] for call in ctx.post.call_args_list if call.args[1] == "update"]
    assert told == [1, 1, 1]


def test_there_are_no_more_syncers_than_learners_to_divide() -> None:
    with pytest.raises(ConfigError, match="syncers: at most 3, the workers"):
        sharded(DecoupledDiLoCo(**{**SHARDED, "syncers": 4}), rounds=1)


def with_a_narrow_link(settings: dict[str, Any], rate: str, **more: Any) -> SimulationResult:
    """Run with a slow link at the site of learner 1."""
    narrow = {"worker": M + 1 if "syncers" in settings else 1, "bandwidth": rate}
    network = Network(bandwidth="10Gbit/s", deadline="10s", workers=(narrow,))
    return sharded(DecoupledDiLoCo(**settings), rounds=8, network=network, **more)


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("settings", [SHARDED, {"inner_steps": H}])
@pytest.mark.parametrize(("due_steps", "rate"), [(2, "3kbit/s"), (None, "0.5kbit/s")])
def test_an_answer_that_is_late_is_not_taken_for_damaged(
    settings: dict[str, Any], due_steps: int | None, rate: str
) -> None:
    """It comes while the next fragment is pulled, which has another size."""
    result = with_a_narrow_link({**settings, "due_steps": due_steps}, rate)
    assert mean(result, "merged_learners") < M
    assert total(result, "damaged_letters") == 0


@pytest.mark.extended
@pytest.mark.parametrize("codec", ["none", "int8"])
def test_a_codec_is_advised_only_to_a_run_without_one(codec: str) -> None:
    late = Warnings()
    with_a_narrow_link({"inner_steps": H, "due_steps": 2, "codec": codec}, "50bit/s", listener=late)
    (line,) = [line for line in late.said if "worker 1 was" in line]
    assert ("codec" in line) == (codec == "none")


@pytest.mark.extended
@pytest.mark.parametrize("settings", [SHARDED, {"inner_steps": H}])
def test_a_learner_that_is_always_late_for_a_fragment_names_a_remedy_that_works(
    settings: dict[str, Any],
) -> None:
    late, mended = Warnings(), Warnings()
    with_a_narrow_link({**settings, "due_steps": 2}, "6kbit/s", listener=late)
    (line,) = [line for line in late.said if line.startswith("worker 1 ")]
    assert "too late for the last 4 merges of fragment" in line and "method.due_steps" in line
    result = with_a_narrow_link(settings, "6kbit/s", listener=mended)
    assert (mended.said, total(result, "discarded_tokens")) == ([], 0)
