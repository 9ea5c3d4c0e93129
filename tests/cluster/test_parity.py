"""The cluster and the simulator give the same bits: processes over gRPC, three rounds each."""

from collections.abc import Callable
from typing import Any

import pytest
import torch

from gossamer.sim.simulate import simulate
from harnesses.processes import Cluster
from harnesses.tiers import scheduled

METHODS: list[tuple[str, dict[str, Any]]] = [
    ("data_parallel", {"inner_steps": 2}),  # each is an all-reduce
    ("local_sgd", {"inner_steps": 6}),
    ("diloco", {"inner_steps": 6}),
    ("diloco", {"inner_steps": 6, "codec": "int8", "error_feedback": True}),
    ("diloco", {"inner_steps": 6, "norm_ratio_max": 1.05}),
    ("GlobalM1", {"inner_steps": 6}),
    ("GlobalM1S", {"inner_steps": 6}),
    ("GlobalM1LocalM2", {"inner_steps": 6}),
    ("GlobalM1LocalM2", {"inner_steps": 6, "mix2_subset": ["2.*"]}),
    ("GlobalM1LocalM2", {"inner_steps": 6, "js_threshold": 0.0}),
    ("LocalM1M2", {"inner_steps": 6}),
    ("local_mixvr", {"inner_steps": 6, "alpha": 0.4}),
    ("minibatch_sgd", {"inner_steps": 6}),
    ("minibatch_asgd", {"inner_steps": 6, "form": "ac_sa"}),
    ("local_momentum", {"inner_steps": 6}),
    ("slowcal_sgd", {"inner_steps": 6}),
    ("fedac", {"inner_steps": 6}),
    ("mu2_sgd", {"inner_steps": 6}),
    ("anytime_sgd", {"inner_steps": 6}),
    ("storm", {"inner_steps": 6}),
    ("gasloc", {"inner_steps": 6}),
    ("gasloc", {"inner_steps": 6, "topology": "random_pairs"}),
    ("gasloc_accelerated", {"inner_steps": 6}),
    ("noloco", {"inner_steps": 6}),
    ("noloco", {"inner_steps": 6, "group_size": 3}),
    ("dsgd", {"inner_steps": 6}),
    ("dsgd", {"inner_steps": 6, "order": "adapt_then_combine", "topology": "random_pairs"}),
    ("dsgd", {"inner_steps": 6, "local_steps": 2}),
    ("dadam", {"inner_steps": 6}),
    ("local_dadam", {"inner_steps": 6, "outer_momentum": 0.5}),
    ("sgp", {"inner_steps": 6}),
    ("streaming_diloco", {"inner_steps": 6, "fragments": 3, "fragmentation": "balanced"}),
    ("eager_diloco", {"inner_steps": 6}),
    ("sparseloco-overlapped", {"inner_steps": 6}),
    ("slowmo", {"inner_steps": 6}),
    ("slowmo", {"inner_steps": 6, "base": "gossip"}),
    # What does not wait for meetings depends on when they arrive, and so on the machine.
    ("ad_psgd", {"inner_steps": 6, "wait_for_meetings": True}),
    ("a2cid2", {"inner_steps": 6, "wait_for_meetings": True, "topology": "ring"}),
]
# One case of each way to communicate. An average's cost grows with the square of the workers.
SMALL: list[tuple[str, dict[str, Any], int]] = [
    ("data_parallel", {"inner_steps": 2}, 2),
    ("diloco", {"inner_steps": 6, "codec": "int8", "error_feedback": True}, 3),
    ("GlobalM1LocalM2", {"inner_steps": 6, "js_threshold": 0.0}, 2),
    ("LocalM1M2", {"inner_steps": 6}, 4),
    ("local_mixvr", {"inner_steps": 6, "alpha": 0.4}, 2),
    ("gasloc", {"inner_steps": 6}, 4),
    ("sgp", {"inner_steps": 2}, 3),
    ("streaming_diloco", {"inner_steps": 6, "fragments": 3, "fragmentation": "balanced"}, 2),
    ("sparseloco-overlapped", {"inner_steps": 6}, 2),
    ("ad_psgd", {"inner_steps": 6, "wait_for_meetings": True}, 2),
]
FURTHER = [(*case, 4) for case in METHODS if (*case, 4) not in SMALL]


@pytest.mark.standard
@pytest.mark.quick
@pytest.mark.parametrize(
    ("method", "hyperparameters", "workers"),
    [*SMALL, *scheduled(*FURTHER)],
    ids=["-".join([name, *list(given)[1:], str(n)]) for name, given, n in SMALL + FURTHER],
)
def test_a_cluster_run_equals_the_simulators_bit_for_bit(
    cluster: Callable[..., Cluster], method: str, hyperparameters: dict[str, Any], workers: int
) -> None:
    run = cluster(
        method=method, hyperparameters=hyperparameters, workers=workers, rounds=3, hidden=200
    )
    run.start_all()
    job = run.job
    simulated = simulate(method=job.method, task=job.task, training=job.training, seed=job.seed)
    ends = run.finish()
    for worker, end in ends.items():
        data = bytearray.fromhex(end["parameters"])
        parameters = torch.frombuffer(data, dtype=torch.float32)
        assert torch.equal(parameters, simulated.parameters[worker]), worker
    sent = {
        kind: sum(end["summary"]["bytes_by_kind"][kind] for end in ends.values())
        for kind in ends[0]["summary"]["bytes_by_kind"]
    }
    assert sent == simulated.summary["bytes_by_kind"]
    assert sum(end["summary"]["samples"] for end in ends.values()) == simulated.summary["samples"]
    assert all(end["summary"]["failed_transfers"] == 0 for end in ends.values())


@pytest.mark.extended
@pytest.mark.parametrize("method", ["ad_psgd", *scheduled("a2cid2")])
def test_steps_that_do_not_wait_hold_the_same_meetings(
    cluster: Callable[..., Cluster], method: str
) -> None:
    """What they add up to depends on the machine's speed, a little; who meets whom does not."""
    given = {"inner_steps": 6, "topology": "ring"}
    run = cluster(method=method, hyperparameters=given, workers=4, rounds=3)
    run.start_all()
    job = run.job
    simulated = simulate(method=job.method, task=job.task, training=job.training, seed=job.seed)
    ends = run.finish()
    rows = []
    for _, end in sorted(ends.items()):
        data = bytearray.fromhex(end["parameters"])
        rows.append(torch.frombuffer(data, dtype=torch.float32))
    sent = sum(end["summary"]["bytes_by_kind"]["meetings"] for end in ends.values())
    assert sent == simulated.summary["bytes_by_kind"]["meetings"]
    assert all(end["summary"]["failed_transfers"] == 0 for end in ends.values())
    moved = float((simulated.parameters - simulated.parameters.mean()).square().mean().sqrt())
    apart = float((torch.stack(rows) - simulated.parameters).square().mean().sqrt())
    assert apart < 0.1 * moved
