"""Public names of all releases exist, and methods that were written for the first one run."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from gossamer.cluster.checkpoint import WorkerCheckpoints
from gossamer.training.problems import TinyMLP
from surface import surface

import gossamer as gm
from gossamer.cluster.job import Job
from gossamer.comm.coding import Coding, start_of
from gossamer.comm.collectives import all_reduce_until_complete, average_survivors
from gossamer.comm.context import Context, MethodState
from gossamer.comm.neighbours import mix_neighbours
from gossamer.comm.pairs import average_pair
from gossamer.comm.state import shared_tensors
from gossamer.errors import CheckpointError
from gossamer.methods.base import Method, Sends
from gossamer.methods.diloco import DiLoCoState
from gossamer.training.replica import Replica

STORED = Path(__file__).parent / "stored"


@pytest.mark.standard
@pytest.mark.parametrize("names", sorted(STORED.glob("*/names.txt")), ids=lambda p: p.parent.name)
def test_no_name_argument_or_flag_is_gone(names: Path) -> None:
    assert sorted(set(names.read_text().splitlines()) - surface()) == []


def test_old_attributes_and_modules_mean_what_they_meant() -> None:
    from gossamer.methods.noloco import NoLoCo

    assert NoLoCo is gm.NoLoCo
    assert (gm.DiLoCo.State, gm.LocalSGD.State) == (DiLoCoState, MethodState)
    assert gm.FactoredGossip().overlaps and not gm.FactoredGossip(mix1="none").overlaps


def test_renamed_names_of_comm_keep_their_released_names() -> None:
    from gossamer.comm.coding import EncodedVector, Written
    from gossamer.comm.shown import PeerView, Shown
    from gossamer.comm.state import places_of, tensors_by_name
    from gossamer.comm.syncers.letters import NOTHING, Letter
    from gossamer.runtime.mailbox import Incoming, Parcel

    assert (Written, Shown, Parcel) == (EncodedVector, PeerView, Incoming)
    assert places_of is tensors_by_name
    assert Letter(0, 1, (), NOTHING, b"id").life == b"id"


def test_a_state_may_have_a_residual_of_its_own() -> None:
    @dataclass
    class Own(MethodState):
        residual: torch.Tensor
        anchor: torch.Tensor

    assert set(shared_tensors(Own(torch.ones(1), torch.ones(1)))) == {"residual", "anchor"}


def test_a_checkpoint_of_the_first_gasloc_is_not_taken_for_today_s(tmp_path: Path) -> None:
    job = Job(gm.GASLoC(eta=0.7), TinyMLP(num_hidden=4), gm.Training(workers=2))
    _, (replica,) = job.build_engine().new_replicas(1)
    folder = WorkerCheckpoints(tmp_path)
    folder.save(replica, job.method.init(replica))
    file = tmp_path / "round-000000/state.json"
    first = json.loads((STORED / "dc24eb6f/join/worker-000/round-000001/state.json").read_text())
    file.write_text(json.dumps(first | {"state": {"rounds_completed": 0, "news": []}}))
    with pytest.raises(CheckpointError, match=r"add eta = 0\.7"):
        folder.load(0, replica, gm.GASLoC().init(replica))
    assert folder.load(0, replica, job.method.init(replica)).rounds_completed == 0


class FirstLocalSGD(Method):
    """The method that the first release's README gave as the pattern for one's own."""

    name: ClassVar[str] = "first_local_sgd"
    State: ClassVar[type[MethodState]] = MethodState

    @property
    def sends(self) -> Sends:
        return Sends(averages=True)

    def init(self, replica: Replica) -> MethodState:
        return MethodState(residual=self.new_residual(replica))

    async def run(self, ctx: Context, state: MethodState) -> None:
        replica = ctx.replica
        async for round_ in ctx.rounds(state):
            start = start_of(self.codec, replica.parameters)
            await ctx.train(self.inner_steps)
            mean = replica.parameters.clone()
            coding = Coding(self.codec, since=start, residual=state.residual)
            await all_reduce_until_complete(ctx, round_, "average", mean, coding=coding)
            replica.parameters.copy_(mean)


def simulate(method: Method, rounds: int = 4, **more: Any) -> gm.SimulationResult:
    training = gm.Training(schedule="constant")
    task = TinyMLP(num_hidden=4)
    return gm.simulate(
        method=method, task=task, training=training, workers=2, rounds=rounds, **more
    )


@pytest.mark.standard
@pytest.mark.parametrize("codec", ["none", "int4", "topk:0.2"])
def test_a_method_of_the_first_release_equals_today_s_and_resumes(
    codec: str, tmp_path: Path
) -> None:
    method = FirstLocalSGD(inner_steps=2, codec=codec)
    simulate(method, rounds=2, checkpoint_every=1, checkpoint_dir=tmp_path)
    expected = simulate(gm.LocalSGD(inner_steps=2, codec=codec)).parameters
    torch.testing.assert_close(simulate(method, resume=tmp_path).parameters, expected)


class Mixer(Method):
    """Sends its parameters with the first release's arguments."""

    async def run(self, ctx: Context, state: MethodState) -> None:
        values, peer, half = ctx.replica.parameters, 1 - ctx.worker, Coding("bf16")
        async for round_ in ctx.rounds(state):
            moved = Coding("bf16", since=start_of("bf16", values))
            await ctx.train(1)
            await average_pair(ctx, round_, "pair", values, peer, coding=half)
            await mix_neighbours(ctx, round_, "mix", values, [(peer, 0.5)], coding=half)
            await average_survivors(ctx, round_, "coded", values, coding=moved)
            await average_survivors(ctx, round_, "scaled", values)
            await average_survivors(ctx, round_, "exact", values, exact=True)
            ctx.send(peer, round_.tag("sent"), values.clone(), exact=True)
            await ctx.recv(peer, round_.tag("sent"))


def test_coding_and_exact_decide_how_many_bytes_are_sent() -> None:
    count = simulate(Mixer(), rounds=1).parameters.shape[1]
    sent = simulate(Mixer(), rounds=1, timing=gm.Timing(parameters=1000 * count)).ledger.by_kind()
    own = 2 * 4 * count
    assert sent["sent"] == own and own <= sent["exact"] < 2 * own
    expected = {"pair": 500 * own, "mix": 500 * own, "coded": 500 * own, "scaled": 1000 * own}
    assert {kind: sent[kind] for kind in expected} == pytest.approx(expected, rel=0.01)
