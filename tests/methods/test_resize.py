"""Every method goes on from its checkpoints with more workers, and with fewer."""

from pathlib import Path
from typing import Any

import pytest
import torch

from gossamer.cluster.settings import CoordinatorSettings
from gossamer.errors import ConfigError
from gossamer.methods import METHODS, Method, build_method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim import run_state
from gossamer.sim.disks import Disk, DiskClock, SaveRounds
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.listener import NullListener
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP

SAVED, ROUNDS = 1, 4
VARIANTS: list[tuple[str, dict[str, Any]]] = [
    *((name, {}) for name in METHODS),
    ("LocalM1M2", {}),
    ("gasloc", {"local_steps": "by_speed"}),
    ("gasloc", {"local_steps": "by_time"}),
    ("diloco", {"codec": "topk:0.5"}),  # residuals, also of the chunk that a worker averages
    ("streaming_diloco", {"codec": "int8", "error_feedback": True}),
    ("local_sgd", {"codec": "int8"}),  # sent as differences to what all held alike
]
BUILT = [
    pytest.param(
        build_method(name, {"inner_steps": 3, **given}),
        id="-".join([name, *map(str, given.values())]),
    )
    for name, given in VARIANTS
]


class Warnings(NullListener):
    def __init__(self) -> None:
        self.messages: list[str] = []

    def on_event(self, kind: str, fields: Any) -> None:
        if kind == "warning":
            self.messages.append(fields["message"])


def run_on(
    disks: list[Disk], method: Method, workers: int, rounds: int, patch: pytest.MonkeyPatch
) -> SimulationResult:
    """Simulate a run whose workers all restart at once, and find these disks."""
    earlier = iter(disks.copy())

    def found(rounds: SaveRounds, clock: DiskClock) -> Disk:
        disk = Disk(SaveRounds(every=1, first=1), clock)
        if before := next(earlier, None):
            disk._saved = before._saved
        disks.append(disk)
        return disk

    disks.clear()
    patch.setattr(run_state, "Disk", found)
    restarts = [CrashAt(worker=w, start=0.001, return_after=1.0) for w in range(workers)]
    warnings = Warnings()
    result = simulate(
        method=method,
        task=TinyMLP(num_hidden=4, batch_size=4),
        training=Training(workers=workers, rounds=rounds, learning_rate=0.01),
        faults=Faults(crashes=tuple(restarts)),
        measure=Measure(every=0),
        listener=warnings,
    )
    assert not warnings.messages
    return result


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.matrix
@pytest.mark.parametrize(("before", "after"), [(2, 3), (3, 2)])
@pytest.mark.parametrize("method", [p for p in BUILT if not p.values[0].num_syncers])
def test_a_run_goes_on_with_another_number_of_workers(
    method: Method, before: int, after: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    disks: list[Disk] = []
    run_on(disks, method, before, SAVED, monkeypatch)
    result = run_on(disks, method, after, ROUNDS, monkeypatch)
    resumed = {e["worker"]: e["round"] for e in result.history if e["kind"] == "resumed"}
    assert resumed == dict.fromkeys(range(min(before, after)), SAVED)
    assert result.workers == tuple(range(after))
    assert torch.isfinite(result.parameters).all()
    assert not {"invalid_messages", "failed_exchanges", "retries"} & set(result.summary["records"])


@pytest.mark.parametrize("after", [2, 4])
@pytest.mark.parametrize("method", [p for p in BUILT if p.values[0].num_syncers])
def test_of_runs_with_syncers_only_the_default_takes_another_number_of_workers(
    method: Method, after: int, tmp_path: Path
) -> None:
    def settings(workers: int) -> CoordinatorSettings:
        return CoordinatorSettings(
            store=tmp_path / "run.sqlite",
            workers=workers,
            syncers=method.num_syncers,
            rounds=ROUNDS,
            deadline=1.0,
            configuration={"method": method.identity(), "train": {"workers": workers}},
        )

    saved = {"membership": {"seats": []}, "identity": settings(3).identity(), "declarations": {}}
    if method.name == "decoupled_diloco":
        assert settings(after).change(saved)
        return
    with pytest.raises(ConfigError, match="leave out --workers"):
        settings(after).change(saved)
