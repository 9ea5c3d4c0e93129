"""Long fragments are merged to the paper's rule, as numpy computes it in fp64."""

from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from gossamer.comm.codec import decoded, encoded
from gossamer.comm.codec.payloads import block_codec_of
from gossamer.comm.mixing.merge import mean_of
from gossamer.decoupled import syncer
from gossamer.decoupled.vectors.block_merge import merge_by_blocks
from gossamer.methods import DecoupledDiLoCo
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.simulate import simulate
from gossamer.training.settings import Training
from harnesses.tiers import scheduled

WEIGHTS = [1.0, 2.0, 5.0]


def noise(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def merged(given: Tensor, weights: list[float], *, is_direct: bool = False) -> Tensor:
    """Return the merge of tensors [contributors, rows, width], with a norm for each row."""
    out = torch.full_like(given[0], torch.nan)
    readers = [tensor.view(-1).__getitem__ for tensor in given]
    spans = [slice(0, out.numel())]
    merge_by_blocks(readers, weights, spans, [is_direct], [len(out)], out=out.view(-1))
    return out


@pytest.mark.matrix
@pytest.mark.parametrize("size", [1.0, 1e-21, 1e-30, 1e30])
@pytest.mark.parametrize("shape", [(1, 1_100_001), (2, 530_000), (1101, 1000), (1, 1)], ids=str)
def test_blocks_follow_the_formula(shape: tuple[int, int], size: float) -> None:
    given = noise(3, *shape) * torch.tensor([3.0, 1.0, 0.1]).view(3, 1, 1) * size
    exact = given.double().numpy()
    norms = np.linalg.norm(exact, axis=2, keepdims=True)
    direction = np.average(exact / norms, 0, WEIGHTS)
    direction /= np.linalg.norm(direction, axis=1, keepdims=True)
    radial = np.average(norms, 0, WEIGHTS) * direction
    for is_direct, wanted in ((False, radial), (True, np.average(exact, 0, WEIGHTS))):
        error = merged(given, WEIGHTS, is_direct=is_direct).numpy() - wanted
        assert np.linalg.norm(error) < 1e-6 * np.linalg.norm(wanted)


def test_rows_of_zeros_and_rows_that_cancel() -> None:
    up = noise(50)
    given = torch.tensor([[0.0, 0, 1, 1], [0, 1, -3, 3]]).unsqueeze(2) * up
    torch.testing.assert_close(merged(given, [1, 1]), torch.tensor([[0], [0.5], [-1], [2]]) * up)


def test_one_contributor_and_equal_weights_keep_their_bits() -> None:
    given = noise(3, 1, 1000)
    assert torch.equal(merged(given[:1], [0.3]), given[0])
    assert torch.equal(merged(given, [0.3] * 3, is_direct=True), mean_of(list(given)))


@pytest.mark.parametrize("name", ["int8", "int4", "int2", "int1:8", "e3m0", "ternary"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_any_span_of_a_payload_is_decoded_as_in_the_whole(name: str, dtype: torch.dtype) -> None:
    values, codec = noise(5001).to(dtype), block_codec_of(name)
    assert codec is not None
    payload, decode = encoded(values, name), codec.span_decoder(values)
    whole = decoded(payload, name, numel=5001, like=values)
    for span in (slice(3, 4), slice(1024, 2048), slice(1001, 5001), slice(0, 4097)):
        assert torch.equal(decode(payload, span), whole[span])


class LongTensors:
    """Two long fragments, whose tensors alternate and end within the blocks of a codec."""

    sizes = (150_001, 150_000, 100_003, 100_002, 7, 5)

    def build(self) -> nn.Module:
        return nn.ParameterList(noise(size, seed=9) for size in self.sizes)

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return (torch.cat(list(model.parameters())) - batch).square().sum()

    def train_batch(self, worker: int, step: int) -> Tensor:
        return noise(sum(self.sizes), seed=worker)

    def eval_batches(self) -> list[Tensor]:
        return [self.train_batch(0, 0)]


def trained(settings: dict[str, Any]) -> Tensor:
    result = simulate(
        method=DecoupledDiLoCo(inner_steps=3, fragments=2, **settings),
        task=LongTensors(),
        training=Training(learning_rate=0.02, optimizer="sgd", clip_norm=0, schedule="constant"),
        timing=Timing(step_time=1.0),
        measure=Measure(every=0),
        workers=2,
        rounds=3,
    )
    assert "exact_updates" not in result.summary["records"]  # learners could follow each step
    return result.parameters


@pytest.mark.extended
@pytest.mark.parametrize(
    "settings",
    [
        {"codec": "int8", "codec_down": "int8"},
        {"codec": "int4", "codec_down": "int8", "syncers": 2, "syncers_divide": "learners"},
        *scheduled(
            {"codec": "none", "codec_down": "none"},
            {"codec": "bf16", "codec_down": "int4", "due_steps": 1},
        ),
    ],
    ids=str,
)
def test_a_run_differs_only_by_rounding_from_one_without_blocks(
    settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    run = partial(trained, settings)
    by_blocks = run()
    monkeypatch.setattr(syncer, "has_blocks", lambda _: False)
    assert float((by_blocks - run()).abs().mean()) < 1e-4
