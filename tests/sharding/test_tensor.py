"""Sharded tensors against plain ones, which are the reference."""

import gc
import logging
from collections.abc import Callable, Iterator

import numpy as np
import pytest
import torch
from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.codec.payloads import decoded, encoded
from gossamer.comm.mixing.merge import mean_of, weighted_average
from gossamer.core.tensors.values import is_finite
from gossamer.errors import ConfigError, EncodingError, RunFailed
from gossamer.outer.nesterov import nesterov_step_on_
from gossamer.training.sharding import (
    LocalShard,
    Placement,
    ShardedTensor,
    ShardGroup,
    gathered,
    on_ranks,
)
from gossamer.training.sharding import tensor as operations
from harnesses.shard_groups import shard_groups, sharded

N = 5003


@pytest.fixture(scope="module")
def group() -> Iterator[ShardGroup]:
    with shard_groups(3) as groups:
        yield groups[0]


def vector(seed: int, numel: int = N, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed), dtype=dtype)


def outer_step(x: Tensor, y: Tensor, z: Tensor) -> Tensor:
    slices = [slice(5, 1500), slice(3000, 4001)]
    nesterov_step_on_(x, y, slices, z[:2496], learning_rate=0.7, momentum=0.9)
    return torch.cat([x, y])


def set_items(x: Tensor, y: Tensor, z: Tensor) -> Tensor:
    x[7] = 2.0
    x[-1] = y[3]
    x[100:200] = z[4000:4100]
    x[:4000].view(40, 100)[3].zero_()
    return x


BY_RANGES: dict[str, Callable[[Tensor, Tensor, Tensor], Tensor]] = {
    "add": lambda x, y, z: x.add_(y, alpha=0.3).sub(z),
    "out": lambda x, y, z: torch.sub(y, z, out=x),
    "lerp": lambda x, y, z: torch.lerp(x, y, 0.25).addcdiv_(z, y.abs().sqrt() + 1, value=0.1),
    "scalars": lambda x, y, z: (1 - x) / y[5] * torch.tensor(3.0, dtype=torch.float64),
    "where": lambda x, y, z: torch.where(x > 0, y, z).clamp_(-1, 1),
    "types": lambda x, y, z: x.double().copy_(y.bfloat16()).add(z),
    "cat": lambda x, y, z: torch.cat([y[17:900], z[:3], x, y[:0]]).tensor_split(3)[1].clone(),
    "new": lambda x, y, z: x.new_zeros(2 * N).add_(torch.cat([y, z])) + x.new_full((2 * N,), 2),
    "mean": lambda x, y, z: mean_of([x, y, z], out=x),
    "weighted": lambda x, y, z: weighted_average([y, z, x], [1, 2, 3]),
    "outer step": outer_step,
    "items": set_items,
}


@pytest.mark.parametrize("name", BY_RANGES)
def test_operations_give_the_bits_of_plain_tensors(group: ShardGroup, name: str) -> None:
    x, y, z = vector(0), vector(1), vector(2)
    result = BY_RANGES[name](sharded(group, x, [1000, 1]), sharded(group, y, [77]), z.clone())
    assert isinstance(result, ShardedTensor)
    expected = BY_RANGES[name](x, y, z)
    assert result.dtype is expected.dtype
    assert torch.equal(gathered(result), expected)


def test_reductions_gather_nothing(group: ShardGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    x, y = vector(0), vector(1)
    a, b = sharded(group, x, [1000]), sharded(group, y, [10, 2000])
    monkeypatch.delattr(operations, "_in_first_process")
    norm = torch.linalg.vector_norm
    assert float(norm(a, dtype=torch.float64)) == pytest.approx(np.linalg.norm(x.double()), 1e-14)
    assert float(a.sum()) == pytest.approx(float(x.sum()), 1e-4)
    assert float(a.abs().mean()) == pytest.approx(float(x.abs().mean()), 1e-5)
    torch.testing.assert_close((a.half() + 100).mean(), (x.half() + 100).mean())
    assert float(a.dot(b)) == pytest.approx(float(x.dot(y)), 1e-4)
    assert (a.max(), *a.aminmax(), a[:2].min()) == (x.max(), *x.aminmax(), x[:2].min())
    assert torch.equal(a, a.clone()) and not torch.equal(a, b)
    assert is_finite(a)
    a[N - 1] = float("nan")
    assert not is_finite(a)


def test_other_operations_gather_and_say_so(
    group: ShardGroup, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    x = vector(0)
    a = sharded(group, x)
    monkeypatch.setattr(operations, "_MANY_VALUES", 100)
    with caplog.at_level(logging.WARNING):
        assert a.cumsum_(0) is a
    assert torch.equal(gathered(a), x.cumsum(0))
    assert "'cumsum_'" in caplog.text


@pytest.mark.parametrize("view", [lambda x: x[::2], lambda x: x.view(torch.uint8)])
def test_views_that_would_lose_writes_are_refused(
    group: ShardGroup, view: Callable[[Tensor], Tensor]
) -> None:
    with pytest.raises(ConfigError, match="only slices and reshaping"):
        view(sharded(group, vector(0)))


@on_ranks
def _stored_values(group: ShardGroup) -> int:
    return sum(shard.local.numel() for shard in group._shards.values())


def test_each_rank_holds_its_rows_until_the_last_view_is_dropped(group: ShardGroup) -> None:
    gc.collect()
    view = sharded(group, vector(0, 3000)).new_zeros(100, 30)[5]
    assert group.call(_stored_values) == [34 * 30, 34 * 30, 32 * 30]
    del view
    assert group.call(_stored_values) == [0, 0, 0]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.uint8])
def test_checksums_do_not_depend_on_the_cuts(group: ShardGroup, dtype: torch.dtype) -> None:
    x = vector(0).mul(50).abs().to(dtype)
    a = sharded(group, x, [1, 1001, 13])
    assert [checksum(a), checksum(a[3:]), checksum(a[:9])] == [
        checksum(x),
        checksum(x[3:]),
        checksum(x[:9]),
    ]


@pytest.mark.matrix
@pytest.mark.parametrize(
    "name",
    ["fp32", "bf16", "int8", "int4", "int4:64", "int2", "e3m0", "ternary", "topk:0.01", "topk:1"],
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_codecs_do_not_depend_on_the_cuts(group: ShardGroup, name: str, dtype: torch.dtype) -> None:
    x = vector(0, dtype=dtype)
    x[::9] = x[::9].sign() * 4  # more ties than top-k keeps
    expected = encoded(x, name)
    payload = encoded(sharded(group, x, [1000, 5, 2100]), name)
    assert isinstance(payload, ShardedTensor)
    assert torch.equal(gathered(payload), expected)
    values = decoded(expected, name, numel=N, like=x)
    like = sharded(group, x, [333])
    for given, into in ((payload, like), (expected, like), (payload, x)):
        assert torch.equal(gathered(decoded(given, name, numel=N, like=into)), values)


@pytest.mark.parametrize("name", ["int8", "topk:0.01"])
def test_an_error_on_the_last_rank_is_raised_on_the_first(group: ShardGroup, name: str) -> None:
    x = vector(0)
    x[-1] = float("inf")
    with pytest.raises(EncodingError, match="not finite"):
        encoded(sharded(group, x), name)
    assert sharded(group, x)[:2].tolist() == x[:2].tolist()


@on_ranks
def _sum_or_fail(group: ShardGroup, shard: LocalShard, failing: int) -> float:
    if group.rank == failing:
        raise FileNotFoundError("no such folder")
    return float(shard.local.sum())


def test_jobs_return_results_and_errors(group: ShardGroup) -> None:
    ones = sharded(group, torch.ones(10))
    assert group.start(_sum_or_fail, ones, -1).result() == [4, 4, 2]
    with pytest.raises(FileNotFoundError, match=r"no such folder \(on rank 2"):
        group.start(_sum_or_fail, ones, 2).result()


def test_a_rank_that_leaves_ends_the_others_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.training.sharding.group.TICK_S", 0.02)
    with shard_groups(3) as groups:
        values = sharded(groups[0], vector(0))
        groups[1].close()
        groups[0]._thread.join()
        with pytest.raises(RunFailed, match="a process of this site has ended"):
            values.add_(1)


@pytest.mark.parametrize(("ranks", "wanted"), [(4, 4), (4, 2), (2, 4), (1, 3), (4, 1)])
def test_another_site_gets_the_same_rows_of_each_tensor(ranks: int, wanted: int) -> None:
    shapes = [(24, 5), (12,)] if ranks > 1 else [(24, 5)]
    here, there = (
        Placement.joined(Placement.by_rows(s, n) for s in shapes) for n in (ranks, wanted)
    )
    assert here.for_ranks(ranks, wanted) == there
