"""Merges that keep their rounding errors give what their definitions give."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.codec import decoded, encoded
from gossamer.comm.codec.payloads import block_codec_of
from gossamer.comm.coding import Encoding
from gossamer.comm.context import Rules
from gossamer.decoupled.merging.outer_step import FixedRule, Occasion, OuterState
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.updates.downlink import UpdateSender
from gossamer.decoupled.vectors.answers import advance_anchor, encode_answer
from gossamer.decoupled.vectors.block_merge import average_payloads
from gossamer.outer.rule import OuterValues

NUMEL = 500_000
SHORT = (slice(3, 500), slice(700, 1204))
LONG = (*SHORT, slice(2000, 490_000))

pytestmark = pytest.mark.parametrize("name", ["ternary", "ternary:70", "int4", "int8"])


def normal(numel: int, seed: int) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


def rounded(values: Tensor, name: str) -> Tensor:
    return decoded(encoded(values, name), name, numel=len(values), like=values)


def indices_of(slices: tuple[slice, ...]) -> Tensor:
    return torch.cat([torch.arange(piece.start, piece.stop) for piece in slices])


@pytest.mark.parametrize("slices", [LONG, SHORT])
def test_a_learner_needs_only_its_payload(name: str, slices: tuple[slice, ...]) -> None:
    anchor, indices = normal(NUMEL, 0), indices_of(slices)
    weights, merged = normal(len(indices), 1), normal(len(indices), 2)
    sent = anchor[indices] - rounded(anchor[indices] - weights, name)
    with torch.inference_mode():
        copy = weights.clone()
    payload = encode_answer(anchor, slices, copy, name)
    assert torch.equal(payload, encoded(anchor[indices] - weights, name))
    assert torch.equal(advance_anchor(anchor, slices, merged.clone(), payload, name), merged - sent)
    assert torch.equal(anchor, normal(NUMEL, 0).index_copy(0, indices, merged))


@pytest.mark.parametrize("slices", [LONG, SHORT])
def test_a_syncer_adds_its_error_to_the_next_step(name: str, slices: tuple[slice, ...]) -> None:
    expected, indices = normal(NUMEL, 0), indices_of(slices)
    encoding = Encoding(codec_down=name, has_points=True, keeps_error_down=True)
    ctx: Any = SimpleNamespace(
        encoding=encoding, rules=Rules(), continues=False, update_log=None, pending_weights=()
    )
    state: Any = SimpleNamespace(point=expected.clone(), versions=[0], residuals={})
    part: Any = SimpleNamespace(index=0, slices=slices, numel=len(indices))
    plan = MergePlan(step=FixedRule(OuterValues(1.0, 0.0)).step(Occasion()))
    outer = OuterState(state.point, torch.zeros(NUMEL))
    sender = UpdateSender(ctx, state, [part], outer)
    error = torch.zeros(len(indices))
    for seed in (1, 2):
        delta, before = normal(len(indices), seed), expected[indices]
        step = before - (before - delta) + error
        expected[indices] -= rounded(step, name)
        error = (step - rounded(step, name)).bfloat16()
        sender.take_step(part, delta, plan)
        assert torch.equal(state.point, expected)
        assert torch.equal(state.residuals["error.0"], error)
        assert torch.equal(state.residuals["unsent"], encoded(step, name))
        assert state.unsent[1] == checksum(expected[indices]) % (2**61 - 1)


@pytest.mark.parametrize("weights", [[2.0], [3.0, 1.0, 7.0]])
def test_payloads_are_averaged_by_their_weights(name: str, weights: list[float]) -> None:
    codec, vectors = block_codec_of(name), [normal(NUMEL, seed) for seed in range(len(weights))]
    assert codec is not None
    shares = torch.tensor(weights) / sum(weights)
    expected = shares @ torch.stack([rounded(vector, name) for vector in vectors])
    payloads, out = list(map(codec.encode, vectors)), torch.full((NUMEL,), torch.nan)
    torch.testing.assert_close(average_payloads(payloads, weights, codec, out=out), expected)
