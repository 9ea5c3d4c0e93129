"""A joiner may ask a resumed syncer before any learner has told that syncer of its state."""

from dataclasses import replace
from functools import partial

import pytest

from gossamer.decoupled.messages import Metadata
from gossamer.methods import RECOMMENDED
from gossamer.runtime.transfer.syncer_link import NewestRemainder
from gossamer.sim import syncers
from gossamer.sim.faults.settings import Faults
from harnesses.model_plans import Marks, Trial, marking, random_plan


@pytest.mark.extended
@pytest.mark.parametrize("origin", [(), (0, 99, 1)], ids=["checkpoint", "another generation"])
def test_a_joiner_waits_until_the_syncer_has_heard_a_learner(
    origin: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = Metadata(step=0, version=2, origin=origin)  # of the round that the joiner asks for
    monkeypatch.setattr(syncers, "NewestRemainder", partial(NewestRemainder, saved=saved))
    restart = {"worker": 2, "start": 2.3, "return_after": 0.05}
    faults = Faults(crashes=[restart], joins=[{"start": 2.4}])
    plan = replace(random_plan(RECOMMENDED, 0), speeds=(1, 1), faults=faults)
    trial = Trial(plan, Marks(2 * plan.data_plan(Marks.batch_size).batching.examples))
    trial.run(marking(plan.method))
    donors = {event["donor"] for event in trial.programs.run.history if "donor" in event}
    assert donors - {None} == {2}
    assert any(step.worker == 3 for step in trial.programs.steps)
