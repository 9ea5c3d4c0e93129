"""The final model of the default rule: the newest anchors, and the progress that they lack."""

from __future__ import annotations

import pytest
import torch

from gossamer.methods import DecoupledDiLoCo
from gossamer.mixing.final_model import final_model
from gossamer.sim.faults.settings import Faults, SlowPhase
from harnesses.final_models import CASES, Case
from harnesses.goodput_cases import LoadedLinks


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_the_rule(case: Case) -> None:
    vectors, anchored = zip(*case.learners, strict=True)
    case.check(final_model(vectors, anchored, case.shares))


def test_a_simulation_ends_with_the_syncers_model(monkeypatch: pytest.MonkeyPatch) -> None:
    states, run_syncer = [], DecoupledDiLoCo.run_syncer

    def watched(method, ctx, state):
        states.append(state)
        return run_syncer(method, ctx, state)

    monkeypatch.setattr(DecoupledDiLoCo, "run_syncer", watched)
    faults = Faults(slow=(SlowPhase(worker=1, start=1, duration=1000, factor=3),))
    result = LoadedLinks(workers=2, rounds=3, tensors=2).run(faults=faults)
    assert not torch.allclose(result.parameters[0], states[0].point)
    assert torch.equal(torch.cat([t.flatten() for t in result.averaged.values()]), states[0].point)
