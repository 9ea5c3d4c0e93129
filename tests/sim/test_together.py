"""Several simulations in one pass against each of them alone."""

from typing import Any

import pytest
import torch

from gossamer.errors import GossamerError
from gossamer.methods import build_method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.simulate import SimulationResult, simulate, simulate_together
from gossamer.training.settings import Training
from gossamer.training.stacked import StackedModel
from harnesses.toy_tasks import Quadratic, TinyMLP


def run(name: str, *, rate: float = 0.01, **given: Any) -> dict[str, Any]:
    return {
        "method": build_method(name, {"inner_steps": 3}),
        "task": TinyMLP(dtype=torch.float64),
        "training": Training(learning_rate=rate, warmup_steps=2),
        "measure": Measure(every=0),
        "workers": 3,
        "rounds": 3,
        **given,
    }


RUNS = [
    run("diloco", seed=1),
    run("gasloc", seed=2, rate=0.03),
    run("dadam", rounds=4),
    run("local_mixvr", workers=4),  # gradients, not steps
    run("data_parallel"),
]


def assert_like_alone(found: list[Any], runs: list[dict[str, Any]]) -> None:
    for together, given in zip(found, runs, strict=True):
        assert isinstance(together, SimulationResult)
        alone = simulate(**given, batched=True)
        torch.testing.assert_close(together.parameters, alone.parameters, rtol=1e-9, atol=1e-11)
        assert together.summary["time_s"] == alone.summary["time_s"]


@pytest.mark.extended
def test_runs_of_any_method_and_length_give_what_they_give_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sizes = []
    evaluate = StackedModel.evaluate

    def counted(self: Any, rows: Any, batches: Any) -> Any:
        sizes.append(len(batches))
        return evaluate(self, rows, batches)

    with monkeypatch.context() as patched:
        patched.setattr(StackedModel, "evaluate", counted)
        found = simulate_together(RUNS)
    assert max(sizes) == 3 + 3 + 3  # those of diloco, gasloc and dadam
    assert_like_alone(found, RUNS)
    for first, second in zip(found, simulate_together(RUNS), strict=True):
        assert isinstance(first, SimulationResult) and isinstance(second, SimulationResult)
        assert torch.equal(first.parameters, second.parameters)


def test_a_run_that_fails_takes_no_other_with_it() -> None:
    plain = {"optimizer": "sgd", "clip_norm": 0, "schedule": "constant"}
    wild = run("diloco", training=Training(learning_rate=1e30, **plain))
    calm = run("diloco", training=Training(learning_rate=0.1, **plain))
    failed, found = simulate_together([wild, calm])
    assert isinstance(failed, GossamerError) and "not finite" in str(failed)
    assert_like_alone([found], [calm])


def test_runs_whose_losses_differ_share_no_pass() -> None:
    """Equal layouts are not enough: these two bowls have other curvatures."""
    bowls = [Quadratic(6, 5, condition=c, noise=0.1, dtype=torch.float64) for c in (2, 20)]
    runs = [run("diloco", task=bowl) for bowl in bowls]
    assert_like_alone(simulate_together(runs), runs)


def test_a_mistake_in_one_run_is_raised_and_ends_the_others() -> None:
    with pytest.raises(TypeError, match="no_such_argument"):
        simulate_together([run("diloco"), run("diloco", no_such_argument=1)])
