"""Models differ if they compute different functions, and only then."""

import json
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.runtime.identity.description import SETTINGS, VALUES, check_model, describe
from gossamer.runtime.identity.weights import totals_of
from gossamer.sim.simulate import simulate
from gossamer.training.layout import ParameterLayout
from gossamer.training.model.buffers import BufferLayout
from harnesses.toy_tasks import TinyMLP


def about(model: nn.Module) -> Any:
    described = describe(model, ParameterLayout.of(model), BufferLayout.of(model))
    return json.loads(json.dumps(described, allow_nan=False))


def difference(one: nn.Module, other: nn.Module) -> str:
    try:
        check_model(about(one), about(other), "worker 0")
    except ConfigError as error:
        return str(error)
    return ""


def llama(alpha: int = 8, **more: Any) -> Any:
    library, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    usual = {"num_attention_heads": 2, "id2label": {0: "cat", 1: "dog"}}
    torch.manual_seed(0)
    base = library.LlamaForCausalLM(library.LlamaConfig(**sizes | usual | more))
    return peft.get_peft_model(base, peft.LoraConfig(r=2, lora_alpha=alpha))


def holding(**attributes: Any) -> nn.Module:
    model = nn.Linear(1, 1)
    for name, value in attributes.items():
        setattr(model, name, value)
    return model


def on_base(values: Tensor) -> nn.Module:
    return holding(table=nn.Parameter(values, requires_grad=False))


@pytest.mark.parametrize(
    ("change", "facts"),
    [
        ({"rope_theta": 5e5}, ["rope_theta", "10000", "500000"]),
        ({"rope_scaling": {"type": "linear", "factor": 2.0}}, ["'default'", "'linear'"]),
        ({"rms_norm_eps": 1e-3}, ["rms_norm_eps", "1e-06", "0.001"]),
        ({"hidden_act": "relu"}, ["'silu'", "'relu'"]),
        ({"num_attention_heads": 4}, ["heads is 2", "4"]),
        ({"id2label": {0: "dog", 1: "cat"}}, ["id2label[0]", "cat", "dog"]),
        ({"tie_word_embeddings": True}, ["lm_head", "tied"]),
        ({"alpha": 32}, ["lora_alpha", "8", "32"]),
    ],
)
def test_a_setting_is_named_with_both_values(change: dict[str, Any], facts: list[str]) -> None:
    told = difference(llama(), llama(**change))
    assert all(fact in told for fact in facts), told


def test_paths_versions_kernels_and_wrappers_are_no_difference() -> None:
    one = llama(name_or_path="a", site=0, attn_implementation="eager", transformers_version="4")
    other = llama(name_or_path="b", site=1, use_cache=False, hidden_act="swish", id2label=None)
    other.config.attention_dropout = 0.1
    layers = other.base_model.model.model.layers
    layers[0] = checkpoint_wrapper(layers[0])
    assert not difference(one, other.half())
    sites = (holding(rank=i, args=SimpleNamespace(lr=i, eps=i, base=str(i))) for i in (0, 1))
    assert not difference(*sites)


@pytest.mark.parametrize("theta", [10000, 500000])
def test_rope_is_compared_between_the_spellings_of_transformers(theta: int) -> None:
    earlier = llama()
    vars(earlier.config).pop("rope_parameters", None)
    vars(earlier.config).update(rope_theta=theta, rope_scaling=None, head_dim=None)
    assert bool(difference(earlier, llama())) == (theta != 10000)


def test_settings_of_plain_modules_count() -> None:
    def tokenizer(ids: Any) -> object:
        return SimpleNamespace(get_vocab=lambda: {f"t{n}": i for n, i in enumerate(ids)})

    for name, one, other, fact in (
        ("part", nn.ReLU(), nn.Tanh(), "Tanh"),
        ("part", nn.LayerNorm(2), nn.LayerNorm(2, eps=0.1), "part.eps"),
        ("part", nn.Conv1d(1, 1, 3), nn.Conv1d(1, 1, 3, dilation=2), "dilation"),
        ("act", nn.functional.gelu, torch.relu, "gelu"),
        ("classes", ["a", "b"], ["b", "a"], "classes[0]"),
        ("inv_freq", nn.Buffer(torch.ones(2)), nn.Buffer(torch.zeros(2)), "inv_freq"),
        ("tokenizer", tokenizer(range(2048)), tokenizer([1, 0, *range(2, 2048)]), "0 to 1023"),
    ):
        assert fact in difference(holding(**{name: one}), holding(**{name: other}))


@pytest.mark.parametrize("numel", [1, 7, 300, 20_000])
def test_frozen_weights_may_be_rounded(numel: int) -> None:
    noise = torch.randn(numel, generator=torch.Generator().manual_seed(0))
    for exact in (0.02 * noise, 1e-6 * noise, 1 + 0.01 * noise):
        for stored in (exact, exact.bfloat16(), exact.half()):
            for one, other in permutations((stored.float(), stored.bfloat16(), stored.half()), 2):
                assert not difference(on_base(one), on_base(other))
        assert not difference(on_base(exact), on_base(exact * (1 + 2e-7)))


def test_small_changes_of_frozen_weights_are_found() -> None:
    base, noise = torch.randn(2, 2000, 32, generator=torch.Generator().manual_seed(0))
    new_row, tuned = torch.cat([base[:-1], noise[-1:]]), base + 1e-3 * noise
    for other in (new_row.half(), base.flip(0), tuned.bfloat16()):
        assert "'table'" in difference(on_base(base.bfloat16()), on_base(other))


def test_a_light_fine_tuning_does_not_pass_for_rounding_to_bf16() -> None:
    base, noise = torch.randn(2, 2000, 32, generator=torch.Generator().manual_seed(0))
    tuned = base + 1e-3 * noise
    assert not difference(on_base(base), on_base(base.bfloat16()))
    assert "'table'" in difference(on_base(base), on_base(tuned.bfloat16()))
    assert "'table'" in difference(on_base(base.bfloat16()), on_base(tuned))


def test_the_totals_of_shards_add_up() -> None:
    values = torch.randn(700_001, generator=torch.Generator().manual_seed(0))
    shards = totals_of(values[:1234]), totals_of(values[1234:], 1234), totals_of(values[:0], 9)
    assert torch.tensor(shards).sum(0).tolist() == pytest.approx(totals_of(values), 1e-4, 1e-2)


def test_a_released_description_is_compared_by_what_it_has() -> None:
    now = about(on_base(torch.ones(3)))
    released = {key: text for key, text in now.items() if key not in (SETTINGS, VALUES)}
    check_model(released, now, "the checkpoint")
    with pytest.raises(ConfigError, match="checksum"):
        check_model(released, about(on_base(torch.zeros(3))), "the checkpoint")


def test_a_simulation_does_not_resume_with_another_function(tmp_path: Path) -> None:
    class Activated(TinyMLP):
        def build(self) -> nn.Module:
            return nn.Sequential(super().build(), last)

    run: Any = {"method": gm.DiLoCo(inner_steps=1), "task": Activated(), "workers": 1, "rounds": 2}
    last: nn.Module = nn.Identity()
    simulate(**run, checkpoint_dir=tmp_path, checkpoint_every=1)
    last = nn.Tanh()
    with pytest.raises(ConfigError, match=r"Identity.*Tanh"):
        simulate(**run, resume=tmp_path)
