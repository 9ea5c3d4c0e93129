"""Gossip rounds take no fresh memory, and their fused passes give the bits of separate ones."""

import gc
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from gossamer import simulate
from gossamer.comm import reuse
from gossamer.comm.coding import Encoding
from gossamer.comm.reuse import reusing_memory
from gossamer.core.tensors import host_memory
from gossamer.methods import build_method
from gossamer.outer.nesterov import nesterov_step_, nesterov_step_towards_
from gossamer.tasks.toy import PureNoise
from gossamer.training.layout import BLOCK_VALUES
from harnesses.shard_groups import shard_groups, sharded
from harnesses.tiers import scheduled

NUMEL = 1 << 20


@pytest.fixture
def fresh(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the blocks that come from the system; all count as large."""
    sizes: list[int] = []
    new_block = host_memory._new_block

    def counted(size: int, *args: Any, **named: Any) -> memoryview:
        sizes.append(size)
        return new_block(size, *args, **named)

    host_memory.return_unused_memory()
    monkeypatch.setattr(host_memory, "_pools", {})
    monkeypatch.setattr(host_memory, "_KEPT_BYTES", 0)
    monkeypatch.setattr(host_memory, "_new_block", counted)
    return sizes


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("gasloc", {"codec": "int8", "local_steps": "by_time"}),
        ("factored_gossip", {"codec": "int8"}),
        ("factored_gossip", {"mix2_subset": ["*"], "mix1_weight": 0.5}),
        *scheduled(("gasloc", {"codec": "int8"}), ("LocalM1M2", {"codec": "int8"})),
    ],
)
def test_more_rounds_take_no_more_fresh_memory(
    name: str, settings: dict[str, Any], fresh: list[int]
) -> None:
    method = build_method(name, {"inner_steps": 1, **settings})
    totals = []
    for rounds in (2, 4):
        gc.collect()  # or the blocks of an earlier run are freed during this one, and reused
        fresh.clear()
        simulate(method=method, task=PureNoise(NUMEL), workers=3, rounds=rounds)
        totals.append(sum(fresh))
    assert totals[0] == totals[1] > 0
    assert not host_memory._pools


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_a_message_for_each_peer_is_kept_until_the_method_ends(
    num_ranks: int, fresh: list[int]
) -> None:
    def fresh_of_three() -> int:
        fresh.clear()
        messages = [host_memory.returned_memory(4 * NUMEL // num_ranks) for _ in range(3)]
        assert len({message.data_ptr() for message in messages}) == 3
        return len(fresh)

    with shard_groups(num_ranks) as groups:
        vector = torch.zeros(NUMEL) if num_ranks == 1 else sharded(groups[0], torch.zeros(NUMEL))
        ctx: Any = SimpleNamespace(replica=SimpleNamespace(parameters=vector), encoding=Encoding())
        with reusing_memory(ctx, "mix", peers=2):
            float(vector.sum())  # waits for the ranks, which are threads here
            fresh_of_three()
            host_memory.return_unused_memory()
            assert fresh_of_three() == 1
        float(vector.sum())
        assert fresh_of_three() == 3


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_a_learners_unequal_fragments_share_their_memory(
    num_ranks: int, fresh: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reuse, "LARGE_VALUES", NUMEL)
    sizes = [5_000_000, 4_600_000]
    slices = [slice(0, sizes[0]), slice(sizes[0], sum(sizes))]
    fragments: Any = [SimpleNamespace(slices=[s], numel=s.stop - s.start) for s in slices]
    with shard_groups(num_ranks) as (group, *_):
        anchor = torch.zeros(sum(sizes))
        if num_ranks > 1:
            anchor = sharded(group, anchor, sizes[:1])
        with reuse.reusing_fragments(anchor, fragments):
            group.finish()
            fresh.clear()
            for size in 2 * sizes:
                host_memory.returned_memory(4 * size // num_ranks)
        group.finish()
        assert len(fresh) == 1
        assert not host_memory._pools


def test_a_step_towards_a_mean_has_the_bits_of_one_along_the_difference() -> None:
    fused = torch.randn(3, 2 * BLOCK_VALUES + 5, generator=torch.Generator().manual_seed(0))
    fused[2, :15] = fused[0, :15]  # a peer has trained the second frozen slice
    point, velocity, end = separate = fused.clone()
    rates: Any = {"learning_rate": 0.9, "momentum": 0.6, "frozen": [slice(0, 10), slice(10, 20)]}
    nesterov_step_(point, velocity, point - end, copy_to=end, **rates)
    nesterov_step_towards_(*fused, **rates)
    assert torch.equal(fused, separate)
