"""The weights of DeepSpeed sites, against those of plain sites and DeepSpeed's own saves."""

from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file

from gossamer.decoupled.default.message_size import MessageSizes
from gossamer.decoupled.updates import downlink
from gossamer.decoupled.vectors import partial_merge
from gossamer.methods import build_method
from harnesses.tiers import scheduled
from harnesses.zero_sites import (
    ADAMW,
    DTYPES,
    TOKENS,
    Plan,
    Tied,
    fine_tune,
    fit_identity,
    held_out_loss,
    load_after_loop,
    run_sites,
    train_with_merges,
    write_weights,
)

pytestmark = pytest.mark.processes

DILOCO = build_method("diloco", {"inner_steps": 4})
PLAIN = Plan(ranks=1)
ROUNDING = {"fp32": 1e-5, "fp16": 2e-3, "bf16": 2e-2}  # training moves weights by up to 0.5
ON_HOST = {"device": "cpu", "pin_memory": False}
PLANS = {f"{s}-{p}": Plan(s, precision=p) for s in range(4) for p in DTYPES} | {
    # DeepSpeed's stage 0 divides by the scale, though its `backward` has not applied it.
    "0-fp16": Plan(0, precision="fp16", config={"fp16": {"enabled": True, "loss_scale": 1}}),
    "0-fused": Plan(0, precision="bf16", config={"optimizer": {"type": "AdamW", "params": ADAMW}}),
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


@pytest.mark.standard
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


@pytest.mark.scheduled
@pytest.mark.parametrize("name", ["diloco", "factored_gossip", "gasloc"])
def test_deepspeed_fsdp_and_a_single_process_share_a_run(name: str, tmp_path: Path) -> None:
    method, plans = build_method(name, {"inner_steps": 4}), [Plan(3), Plan(2), Plan(), PLAIN]
    expected = run_sites(tmp_path / "plain", method, [PLAIN] * 4)
    sites = run_sites(tmp_path, method, plans)
    for ranks, (single,) in zip(sites, expected, strict=True):
        assert distance(ranks[0]["weights"], single["weights"]) < ROUNDING["fp32"]
    check_saves(tmp_path, plans, sites)


@pytest.mark.scheduled
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_learners_end_with_one_model(precision: str, plain: Any, tmp_path: Path) -> None:
    plans = [Plan(stage, precision=precision) for stage in (3, 2, 0)]
    sites = run_sites(tmp_path, build_method("decoupled_diloco", {"inner_steps": 6}), plans)
    assert distance(sites[0][0]["masters"], sites[1][0]["masters"]) == 0
    assert distance(sites[0][0]["weights"], sites[2][0]["weights"]) == 0
    torch.manual_seed(0)
    assert sites[0][0]["loss"] < (held_out_loss(Tied()) + plain["loss"]) / 2
    check_saves(tmp_path, plans, sites)


@pytest.mark.scheduled
@pytest.mark.parametrize("name", ["2-bf16", "3-bf16", "3-one-rank"])
def test_an_engine_trains_alone(name: str, tmp_path: Path) -> None:
    check_saves(tmp_path, [PLANS[name]], run_sites(tmp_path, None, [PLANS[name]]))


@pytest.mark.scheduled
@pytest.mark.parametrize("lora", [False, True])
def test_from_pretrained_loads_the_saved_model(lora: bool, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM, LlamaConfig

    sizes = {"hidden_size": 64, "intermediate_size": 1101, "num_hidden_layers": 1}
    config = LlamaConfig(vocab_size=1101, num_attention_heads=2, tie_word_embeddings=True, **sizes)
    (base := AutoModelForCausalLM.from_config(config)).save_pretrained(tmp_path / "base")
    sites = run_sites(tmp_path, DILOCO, [Plan(3), Plan(2, ranks=1)], partial(fine_tune, lora=lora))
    tokens = torch.arange(TOKENS)[None]
    assert (base(tokens).logits - sites[1][0]).abs().max() > 0.01
    for worker, ranks in enumerate(sites):
        loaded = AutoModelForCausalLM.from_pretrained(tmp_path / f"worker-{worker:03d}/model")
        for logits in (*ranks, loaded(tokens).logits):
            torch.testing.assert_close(logits, sites[1][0])


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return run_sites(tmp_path_factory.mktemp("alone"), None, [PLAIN])[0][0]


@pytest.mark.extended
@pytest.mark.parametrize("name", ["2-bf16", *scheduled("3-bf16", "fsdp2")])
def test_three_levels_lose_nothing_of_a_lone_site(name: str, alone: Any, tmp_path: Path) -> None:
    """Plain averages of one site return what it has sent, so it trains as it does alone."""
    settings = {"inner_steps": 4, "fragments": 3, "codec": "ternary", "codec_down": "ternary"}
    plain = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "merge": "average"}
    method, plans = build_method("decoupled_diloco", settings | plain), [PLANS.get(name, Plan())]
    sites = run_sites(tmp_path, method, plans, train_with_merges)
    assert distance(sites[0][0]["weights"], alone["weights"]) < 2 * ROUNDING["bf16"]
    check_saves(tmp_path, plans, sites)


@pytest.mark.scheduled
@pytest.mark.parametrize("name", ["0-bf16", "2-reordered", "3-fp32", "3-bf16"])
def test_the_next_pass_uses_written_weights(name: str, tmp_path: Path) -> None:
    run_sites(tmp_path, None, [PLANS[name]], write_weights)


@pytest.mark.scheduled
def test_sharded_sites_train_alike_with_split_tensors(tmp_path: Path) -> None:
    plans, losses = [PLANS["2-bf16"], Plan()], []
    for name, changes in {"whole": {}, "split": {"fragments": 6, "syncers": 2}}.items():
        method = build_method("recommended", {"inner_steps": 4} | changes)
        sites = run_sites(tmp_path / name, method, plans)
        check_saves(tmp_path / name, plans, sites)
        assert distance(sites[0][0]["weights"], sites[1][0]["weights"]) < ROUNDING["bf16"]
        losses.append(sites[1][0]["loss"])
    torch.manual_seed(0)
    whole_gain, split_gain = held_out_loss(Tied()) - torch.tensor(losses)
    assert abs(split_gain - whole_gain) < 0.25 * whole_gain  # the merges' timing differs


@pytest.mark.scheduled
def test_sharded_sites_and_two_syncers_merge_by_factors(tmp_path: Path, monkeypatch) -> None:
    merges = Mock(wraps=partial_merge.merge_answers)
    monkeypatch.setattr(partial_merge, "merge_answers", merges)
    monkeypatch.setattr(MessageSizes, "_dense_s", lambda *_: 1e4)
    replies = Mock(wraps=downlink.ExactUpdate)
    monkeypatch.setattr(downlink, "ExactUpdate", replies)
    plans = [Plan(), PLANS["3-fp32"], PLANS["2-bf16"]]
    errors = run_sites(tmp_path, build_method("recommended", {"syncers": 2}), plans, fit_identity)
    assert {call.args[0].index for call in merges.call_args_list} == {0, 1}
    # A site may ask again for a late update, but needs a snapshot if its weights differ by a bit.
    assert all(call.kwargs["replay"] for call in replies.call_args_list)
    fsdp, zero_3, zero_2 = map(load_file, sorted(tmp_path.glob("worker-*/model/model.safetensors")))
    assert distance(fsdp, zero_3) == 0
    assert distance({name: exact.bfloat16() for name, exact in fsdp.items()}, zero_2) == 0
    assert max(map(max, errors)) < 0.01  # of 4 / 3 at first


@pytest.mark.extended
@pytest.mark.parametrize("method", [DILOCO, *scheduled(None)], ids=["diloco", "alone"])
def test_weights_that_are_loaded_after_the_loop_are_the_model_in_stage_3(
    method: Any, tmp_path: Path
) -> None:
    ((best, _),) = run_sites(tmp_path, method, [Plan(3, precision="bf16")], load_after_loop)
    assert distance(best, load_file(tmp_path / "worker-000/model/model.safetensors")) == 0
    assert distance(best, load_file(tmp_path / "worker-000/last_merge/model.safetensors")) > 0.1
