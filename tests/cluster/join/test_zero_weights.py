"""The weights of DeepSpeed sites, against those of plain sites and DeepSpeed's own saves."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from gossamer.methods import build_method
from harnesses.zero_sites import DTYPES, Plan, Tied, held_out_loss, run_sites

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(find_spec("deepspeed") is None, reason="needs DeepSpeed"),
]

DILOCO = build_method("diloco", {"inner_steps": 4})
PLAIN = Plan(ranks=1)
ROUNDING = {"fp32": 1e-5, "fp16": 2e-3, "bf16": 2e-2}  # training moves weights by up to 0.5
ON_HOST = {"device": "cpu", "pin_memory": False}
ADAMW = {"type": "AdamW", "params": {"lr": 0.02, "eps": 0.01, "weight_decay": 0.01}}
PLANS = {f"{s}-{p}": Plan(s, precision=p) for s in range(4) for p in DTYPES} | {
    "0-fused": Plan(0, precision="bf16", config={"optimizer": ADAMW}),
    "1-fp32-gradients": Plan(1, 2, "bf16", config={"data_types": {"grad_accum_dtype": "fp32"}}),
    "2-reordered": Plan(2, 3, zero={"round_robin_gradients": True, "parameter_alignment": True}),
    "2-offload": Plan(2, accumulate=2, zero={"offload_optimizer": ON_HOST}),
    "3-offload": Plan(
        3, accumulate=2, zero={"offload_optimizer": ON_HOST, "offload_param": ON_HOST}
    ),
    "3-three-ranks": Plan(3, ranks=3),
    "2-one-rank": Plan(2, ranks=1),
    "3-one-rank": Plan(3, ranks=1, precision="bf16"),
}


def distance(weights: dict[str, torch.Tensor], others: dict[str, torch.Tensor]) -> float:
    return max(float((weights[name] - others[name]).detach().abs().max()) for name in weights)


def check_saves(folder: Path, plans: list[Plan], sites: list[list[Any]]) -> None:
    """Assert that each rank computes with the model that the run and DeepSpeed have saved."""
    for worker, (plan, ranks) in enumerate(zip(plans, sites, strict=True)):
        saved = load_file(folder / f"worker-{worker:03d}/model/model.safetensors")
        model = Tied().to(dtype := DTYPES[plan.precision])
        assert model.load_state_dict(saved, strict=False).missing_keys == ["head.weight"]
        for result in ranks:
            assert distance(saved, result["weights"]) == 0
            masters = result.get("masters", saved)
            assert distance(saved, {name: exact.to(dtype) for name, exact in masters.items()}) == 0
            assert result["loss"] == pytest.approx(held_out_loss(model), abs=1e-6)


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return run_sites(tmp_path_factory.mktemp("plain"), DILOCO, [PLAIN] * 2)[0][0]


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=() if n == "3-bf16" else pytest.mark.scheduled) for n in PLANS]
)
def test_two_sites_end_at_the_weights_of_plain_ones(name: str, plain: Any, tmp_path: Path) -> None:
    plan = PLANS[name]
    sites = run_sites(tmp_path, DILOCO, [plan] * 2)
    first, second = (ranks[0].get("masters", ranks[0]["weights"]) for ranks in sites)
    assert distance(first, second) == 0
    assert distance(plain["weights"], first) < ROUNDING[plan.precision]
    assert sites[0][0]["held_out"] == pytest.approx(plain["held_out"], abs=ROUNDING[plan.precision])
    check_saves(tmp_path, [plan] * 2, sites)
