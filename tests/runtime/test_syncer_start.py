"""A syncer of programs on a link of its own, over which the model takes 20 s in fp32."""

from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.decoupled.syncer import GlobalModel
from gossamer.decoupled.updates.downlink import UpdateSender
from gossamer.decoupled.updates.recovery import FETCHED_SNAPSHOTS, REPLAYED_UPDATES
from gossamer.methods import RECOMMENDED
from gossamer.sim.simulate import SimulationResult, simulate
from harnesses.toy_tasks import TinyMLP

pytestmark = pytest.mark.extended

MODEL_S = 20
PARAMETERS = 1e7
SYNCER = 2


@pytest.fixture
def merges(monkeypatch: pytest.MonkeyPatch) -> list[tuple[float, int, torch.Tensor]]:
    """The time and the fragment of each merge, with the syncer's vector of weights."""
    seen = []
    save = GlobalModel.save

    def watched(model: Any, part: Any, occasion: Any) -> Any:
        seen.append((model._ctx.now(), part.index, model._state.point))
        return save(model, part, occasion)

    monkeypatch.setattr(GlobalModel, "save", watched)
    return seen


def run(rounds: int = 3, **faults: Any) -> SimulationResult:
    result = simulate(
        method=gm.build_method(RECOMMENDED, {"fragments": 2}),
        task=TinyMLP(),
        workers=2,
        rounds=rounds,
        network=gm.Network(bandwidth=4 * PARAMETERS / MODEL_S, latency=0.001, deadline=20),
        timing=gm.Timing(step_time=0.6, parameters=PARAMETERS),
        faults=gm.Faults(**faults),
        as_programs=True,
    )
    assert result.workers == (0, 1) and torch.equal(*result.parameters)
    return result


def test_it_merges_at_once_and_reaches_the_learners_bits(merges: Any) -> None:
    result = run()
    assert {part for time_s, part, _ in merges if time_s < MODEL_S / 2} == {0, 1}
    assert torch.equal(merges[-1][2], result.parameters[0])
    assert FETCHED_SNAPSHOTS not in result.summary["records"]  # which a wrong checksum would cause
    assert result.ledger.total(kind="weights") == pytest.approx(4 * PARAMETERS, rel=0.01)


def test_a_short_run_does_not_wait_for_the_weights() -> None:
    result = run(rounds=1)
    assert result.ledger.total(kind="weights") < 4 * PARAMETERS
    assert "final" not in result.ledger.by_kind()


@pytest.mark.parametrize("learners", [[1], [0, 1]])
def test_an_update_that_is_lost_meanwhile_is_sent_again(
    learners: list[int], merges: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    post = UpdateSender.post
    losses = {(learner, 1) for learner in learners}

    def lossy(sender: Any, learner: int, fragment: int, *more: Any) -> None:
        if (learner, fragment) not in losses:
            post(sender, learner, fragment, *more)
        losses.discard((learner, fragment))

    monkeypatch.setattr(UpdateSender, "post", lossy)
    result = run()
    assert REPLAYED_UPDATES in result.summary["records"]
    assert FETCHED_SNAPSHOTS not in result.summary["records"]
    assert torch.equal(merges[-1][2], result.parameters[0])


@pytest.mark.parametrize("worker", [0, SYNCER])
def test_nobody_takes_its_placeholders_after_a_crash(worker: int, merges: Any) -> None:
    result = run(rounds=5, crashes=[{"worker": worker, "start": 10, "return_after": 1}])
    assert torch.equal(merges[-1][2], result.parameters[0])
    assert torch.cosine_similarity(result.parameters[0], run(rounds=1).parameters[0], 0) > 0.8
