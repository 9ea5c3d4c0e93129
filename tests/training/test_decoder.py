"""Subsets and fragments find the parts of a decoder, whatever their names."""

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import gossamer as gm
from gossamer.comm.mixing.fragments import fragments_of, select_subset
from gossamer.errors import ConfigError
from gossamer.methods import PAPER_SUBSET, build_method
from gossamer.training.layout import ParameterLayout, Slot
from harnesses.joining import PATIENCE_S, coordinator

PRESET = "GlobalM1LocalM2-subset"
# The list of layers, the modules of the embedding and of the head that are not for tokens, settings
FAMILIES: dict[str, tuple[str, list[str], list[str], dict[str, int]]] = {
    "llama": ("model.layers", [], [], {"intermediate_size": 8}),
    "qwen2": ("model.layers", [], [], {"intermediate_size": 8, "num_key_value_heads": 2}),
    "gpt2": ("transformer.h", ["transformer.wpe"], [], {}),
    "gpt_neox": ("gpt_neox.layers", [], [], {"intermediate_size": 8}),
    "opt": (
        "model.decoder.layers",
        ["model.decoder.embed_positions", "model.decoder.project_in"],
        ["model.decoder.project_out"],
        {"ffn_dim": 8, "word_embed_proj_dim": 8},
    ),
}


def hugging_face(family: str, *, tied: bool = False, layers: int = 12) -> Any:
    from transformers import AutoConfig, AutoModelForCausalLM

    config = AutoConfig.for_model(
        family,
        vocab_size=32,
        hidden_size=16,
        num_hidden_layers=layers,
        num_attention_heads=2,
        tie_word_embeddings=tied,
        **FAMILIES[family][3],
    )
    return AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call]


def names_of(model: nn.Module, parts: Iterable[nn.Module]) -> set[str]:
    wanted = {tensor for part in parts for tensor in part.parameters() if tensor.requires_grad}
    return {name for name, tensor in model.named_parameters() if tensor in wanted}


def selected(layout: ParameterLayout, patterns: list[str] = PAPER_SUBSET) -> set[str]:
    slices = select_subset(layout, patterns)
    return {s.name for s in layout.slots if any(p.start <= s.offset < p.stop for p in slices)}


def layout_of(names: list[str]) -> ParameterLayout:
    return ParameterLayout(
        tuple(Slot(name, (2, 2), 4 * k, torch.float32, True) for k, name in enumerate(names))
    )


def layer() -> nn.Module:
    return nn.TransformerEncoderLayer(4, 2, 4)


@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("family", FAMILIES)
def test_the_parts_of_hugging_face_models_are_found(family: str, tied: bool) -> None:
    model = hugging_face(family, tied=tied)
    path, inputs, outputs, _ = FAMILIES[family]
    layers = model.get_submodule(path)
    embedding = [model.get_input_embeddings(), *map(model.get_submodule, inputs)]
    head = [model.get_output_embeddings(), *map(model.get_submodule, outputs)]
    layout = ParameterLayout.of(model)
    assert selected(layout) == names_of(model, [*embedding, *head, *layers[:2]])
    assert selected(layout, ["embedding"]) == names_of(model, embedding)
    assert selected(layout, ["head"]) == names_of(model, head)
    assert selected(layout, ["layers.1", f"{path}.10"]) == names_of(model, [layers[1], layers[10]])
    for prefix in ("module.", "_orig_mod.module.", "base_model.model.", "0."):
        bare = (
            replace(s, name=prefix + s.name, aliases=(), is_embedding=False) for s in layout.slots
        )
        wrapped = ParameterLayout(tuple(bare))
        assert select_subset(wrapped, PAPER_SUBSET) == select_subset(layout, PAPER_SUBSET)
        fragments = fragments_of(wrapped, 7, scheme="strided")
        home = {name.removeprefix(prefix): f.index for f in fragments for name in f.names}
        homes = [{home[name] for name in names_of(model, [one])} for one in layers]
        assert homes == [{(min(homes[0]) + k) % 7} for k in range(12)]


@pytest.mark.parametrize("first", [0, 9])
@pytest.mark.parametrize("head", [[], ["base_model.model.lm_head.modules_to_save.default.weight"]])
def test_with_lora_the_subset_is_what_is_trained(first: int, head: list[str]) -> None:
    adapters = [
        f"base_model.model.model.layers.{k}.self_attn.q_proj.lora_{side}.default.weight"
        for k in range(first, 12)
        for side in "AB"
    ]
    layout = layout_of(adapters + head)
    assert selected(layout) == {*adapters[:4], *head}
    assert selected(layout, ["layers.11"]) == set(adapters[-2:])
    for absent in ("embedding", "layers.12"):
        with pytest.raises(ConfigError, match=f"'{absent}' matches no tensor"):
            select_subset(layout, ["layers.11", absent])


def test_names_come_before_structure() -> None:
    names = ["embedding.w", "positions.w", "layers.0.a.w", "layers.1.a.w", "layers.2.a.w", "head.w"]
    assert selected(layout_of(names)) == set(names) - {"positions.w", "layers.2.a.w"}


@pytest.mark.parametrize("layers", [1, 3])
def test_experts_are_not_taken_for_layers(layers: int) -> None:
    experts = [f"h.{k}.experts.{e}.up.weight" for k in range(layers) for e in range(4)]
    assert selected(layout_of(["wte.weight", *experts])) == {"wte.weight", *experts[:8]}


@pytest.mark.parametrize("nested", [False, True])
def test_a_sequential_decoder_needs_no_names(nested: bool) -> None:
    embedding = nn.ModuleDict({"a": nn.Embedding(9, 4), "b": nn.Embedding(5, 4)})
    head = nn.Linear(4, 9)
    layers = [layer() for _ in range(5)]
    body = [nn.Sequential(*layers)] if nested else layers
    model = nn.Sequential(embedding, *body, nn.LayerNorm(4), head)
    layout = ParameterLayout.of(model)
    assert selected(layout) == names_of(model, [embedding, head, *layers[:2]])
    fragments = [set(fragment.names) for fragment in fragments_of(layout, 8, scheme="layer")]
    assert fragments[1:6] == [names_of(model, [one]) for one in layers]
    if nested:  # a number of fragments that whole blocks can give keeps them whole
        assert set(fragments_of(layout, 4, scheme="layer")[1].names) == names_of(model, layers)


@pytest.mark.parametrize(
    "model",
    [
        nn.Linear(2, 2),
        nn.Sequential(nn.Linear(2, 2), nn.ReLU(), nn.Linear(2, 2)),
        nn.Sequential(nn.Linear(2, 4), layer(), layer(), nn.Linear(4, 2)),
        nn.Sequential(*(nn.ModuleDict({"conv": nn.Conv2d(2, 2, 3)}) for _ in range(3))),
    ],
)
def test_a_model_that_is_no_decoder_is_refused(model: nn.Module) -> None:
    with pytest.raises(ConfigError, match=r"^[^\n]*needs a decoder.*set mix2_subset to[^\n]*$"):
        build_method(PRESET, {}).validate_for(ParameterLayout.of(model), 2)


@pytest.mark.extended
def test_two_workers_agree_on_the_subset_of_a_hugging_face_llama_only(tmp_path: Path) -> None:
    method = build_method(PRESET, {"inner_steps": 1})
    models = [hugging_face("llama", layers=3) for _ in range(2)]

    def train(model: Any, address: str) -> dict[str, torch.Tensor]:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        after_first_round = {}
        with gm.join(address, method=method, model=model, optimizer=optimizer) as run:
            while not run.over:
                tokens = torch.arange(8)[None] + 8 * run.worker
                loss = model(input_ids=tokens, labels=tokens).loss
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                run.step(loss)
                if run.steps_completed == 1:
                    after_first_round = {n: p.detach().clone() for n, p in model.named_parameters()}
        return after_first_round

    with (
        coordinator(tmp_path, method, workers=2, rounds=2) as address,
        ThreadPoolExecutor() as pool,
    ):
        one, other = pool.map(train, models, [address] * 2, timeout=PATIENCE_S)
    llama = models[0]
    subset = names_of(llama, [llama.model.embed_tokens, llama.lm_head, *llama.model.layers[:2]])
    assert {name for name in one if torch.equal(one[name], other[name])} == subset
