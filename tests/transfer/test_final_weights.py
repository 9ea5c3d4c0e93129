"""The end of a simulated run: all sites get the syncers' weights, and only what they lack."""

from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.methods import RECOMMENDED
from gossamer.sim.simulate import SimulationResult, simulate
from harnesses.toy_tasks import TinyMLP

pytestmark = pytest.mark.extended

SYNCER = 2


@pytest.fixture
def syncers(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The states of the syncers' processes."""
    states, run_syncer = [], gm.DecoupledDiLoCo.run_syncer

    def watched(method, ctx, state):
        states.append(state)
        return run_syncer(method, ctx, state)

    monkeypatch.setattr(gm.DecoupledDiLoCo, "run_syncer", watched)
    return states


def run(settings: dict[str, Any] | None = None, **faults: Any) -> SimulationResult:
    """Worker 0 is done after 12 s, and worker 1 after 24 s."""
    result = simulate(
        method=gm.build_method(RECOMMENDED, {"inner_steps": 4, "fragments": 2} | (settings or {})),
        task=TinyMLP(),
        workers=2,
        rounds=3,
        network=gm.Network(latency=0.01, deadline=20, keepalive=1),
        timing=gm.Timing(step_time=1.0, speeds=(1, 0.5)),
        faults=gm.Faults(**faults),
        as_programs=True,
    )
    assert result.workers == (0, 1) and torch.equal(*result.parameters)
    return result


@pytest.mark.parametrize(
    "settings",
    [{}, {"codec_down": "none"}, {"syncers": 2}, {"syncers": 2, "syncers_divide": "learners"}],
)
def test_healthy_sites_send_no_weights_at_the_end(settings: dict[str, Any], syncers: Any) -> None:
    result = run(settings)
    matches = torch.stack([state.point == result.parameters[0] for state in syncers])
    assert matches.any(0).all()
    received = {entry.kind for entry in result.ledger.entries() if entry.receiver < SYNCER}
    assert not {"weights", "final"} & received
    last_round = [event for event in result.history if event["kind"] == "round"][-1]
    assert 0.02 < result.summary["time_s"] - last_round["time_s"] < 0.2  # a few round trips


def test_a_site_fetches_only_the_fragments_whose_updates_it_has_missed() -> None:
    result = run(
        {"syncers": 2},
        broken_paths=[{"source": SYNCER, "destination": 0, "start": 16, "duration": 6}],
    )
    (fetched,) = [e for e in result.ledger.entries() if e.kind == "weights" and e.receiver < SYNCER]
    assert (fetched.sender, fetched.receiver, fetched.num_messages) == (SYNCER, 0, 1)
    assert "final" not in result.ledger.by_kind()


@pytest.mark.parametrize(
    "faults",
    [
        {"crashes": [{"worker": SYNCER, "start": 21}]},
        {"crashes": [{"worker": SYNCER, "start": 21, "return_after": 3.005, "loses_disk": True}]},
        {"hangs": [{"worker": SYNCER, "start": 21, "duration": 1000}]},
    ],
    ids=["down", "lost", "silent"],
)
def test_without_a_syncer_the_sites_merge_the_last_steps(faults: Any, syncers: Any) -> None:
    result, healthy = run(**faults), run().parameters[0]
    assert result.summary["time_s"] < 100
    assert torch.dist(result.parameters[0], healthy) < torch.dist(syncers[0].point, healthy)


def test_the_default_method_s_lost_messages_are_failed_transfers() -> None:
    outage = {"worker": 1, "start": 3.0, "duration": 4.0}
    assert run().summary["failed_transfers"] == 0
    assert run(outages=[outage]).summary["failed_transfers"] > 0
