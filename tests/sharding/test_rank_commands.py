"""Commands to the ranks: posted ones do not wait, keep their order, and hide no error."""

import math
import socket
import threading
from collections.abc import Callable, Iterator

import numpy as np
import pytest
import torch
from torch import Tensor

from gossamer.comm.checks import Digest, checksum
from gossamer.comm.mixing.merge import mean_of, weighted_average
from gossamer.comm.neighbours import add_differences_
from gossamer.comm.pairs import average_
from gossamer.errors import RunFailed
from gossamer.outer.nesterov import nesterov_step_
from gossamer.runtime.guard.updates import distance
from gossamer.training.layout import BLOCK_VALUES, scatter
from gossamer.training.sharding import (
    LocalShard,
    Placement,
    ShardGroup,
    gathered,
    on_ranks,
    placed,
    posted,
)
from harnesses.shard_groups import shard_groups, sharded

PATIENCE_S = 60.0


@pytest.fixture(params=["one machine", "two machines"])
def groups(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[list[ShardGroup]]:
    """Three ranks; on another machine rank 1 does not find the socket of rank 0."""
    connect = socket.socket.connect_ex
    endings = iter([b"" if request.param == "one machine" else b"-elsewhere", b""])
    monkeypatch.setattr(socket.socket, "connect_ex", lambda s, to: connect(s, to + next(endings)))
    monkeypatch.setattr(
        "gossamer.training.sharding.group.TICK_S", PATIENCE_S
    )  # a tick waits for all
    with shard_groups(3) as found:
        yield found


@on_ranks
def _note(group: ShardGroup, text: str) -> list[str]:
    assert group.rank == 0 or group.kept["may_go_on"].wait(PATIENCE_S)
    group.kept["notes"].append(text)
    return group.kept["notes"]


def test_posted_commands_wait_for_no_rank_and_keep_their_order(groups: list[ShardGroup]) -> None:
    may_go_on = threading.Event()
    for group in groups:
        group.kept |= {"may_go_on": may_go_on, "notes": []}
    texts = [str(number) * number**2 for number in range(100)]  # up to several of gloo's frames
    for text in texts[:25]:
        groups[0].post(_note, text)
    assert [len(group.kept["notes"]) for group in groups] == [25, 0, 0]
    may_go_on.set()
    for text in texts[25:-1]:
        groups[0].post(_note, text)
    groups[0].finish()
    assert [group.kept["notes"] for group in groups] == [texts[:-1]] * 3
    assert groups[0].call(_note, texts[-1]) == [texts] * 3


@on_ranks
def _copy_or_fail(group: ShardGroup, shard: LocalShard, failing: int) -> LocalShard:
    if group.rank == failing:
        raise MemoryError("no room")
    return LocalShard(shard.placement, shard.local.clone())


@pytest.mark.parametrize("use", [Tensor.sum, gathered, lambda values: values.group.finish()])
def test_a_posted_commands_error_is_raised_by_name(
    groups: list[ShardGroup], use: Callable[[Tensor], object]
) -> None:
    """Also by a move, in which the others would wait for the values of that rank."""
    missing = posted(groups[0], _copy_or_fail, sharded(groups[0], torch.ones(5000)), 1).add_(1)
    for _ in range(2):
        with pytest.raises(RunFailed, match=r"rank 1 .*_copy_or_fail.*MemoryError: no room"):
            use(missing)


def test_rank_0_raises_its_own_error_at_once(groups: list[ShardGroup]) -> None:
    ones = sharded(groups[0], torch.ones(10))
    with pytest.raises(MemoryError):
        posted(groups[0], _copy_or_fail, ones, 0)
    assert ones.sum() == 10


def test_any_number_of_digests_takes_one_wait(groups: list[ShardGroup]) -> None:
    values = torch.randn(9003, generator=torch.Generator().manual_seed(0))
    values[-1] = math.nan  # on the last rank
    chunks = sharded(groups[0], values, [1, 1001, 4444]).tensor_split(3)
    groups[0].num_calls = 0
    digests = [Digest(chunk, checks_finite=True) for chunk in chunks]
    for digest, chunk in zip(digests, chunks, strict=True):
        digest.add(chunk)
        chunk.zero_()
    for digest in digests:
        digest.collect()
    assert groups[0].num_calls == 1
    assert [digest.checksum for digest in digests] == list(map(checksum, values.tensor_split(3)))
    assert [digest.is_finite for digest in digests] == [True, True, False]


def test_short_and_long_pieces_move_to_their_places(groups: list[ShardGroup]) -> None:
    values, random = torch.arange(100_000.0), np.random.default_rng(0)
    moved = values
    for _ in range(3):
        lengths = random.permutation([9990] * 10 + [2] * 50)
        moved = placed(groups[0], moved, Placement.of(lengths, random.integers(3, size=60)))
    assert torch.equal(gathered(moved), values)


FUSED: dict[str, Callable[[Tensor, Tensor, Tensor], object]] = {
    "mean": lambda x, y, z: mean_of([x, y, z], out=x),
    "weighted": lambda x, y, z: weighted_average([y, z, x], [1, 2, 3], out=y),
    "pair": lambda x, y, z: average_(x, y),
    "neighbours": lambda x, y, z: add_differences_(x, {4: y, 2: z}, [(2, 0.3), (4, 0.2)]),
    "outer step": lambda x, y, z: nesterov_step_(x, y, z, learning_rate=0.7, momentum=0.9),
    "scatter": lambda x, y, z: scatter(x, [slice(0, 1), slice(1, len(x))], y),
}


@pytest.mark.parametrize("numel", [2, 4 * BLOCK_VALUES + 5])  # of 2 the last rank has nothing
def test_a_loop_over_blocks_is_one_command_with_the_bits_of_plain_tensors(numel: int) -> None:
    plain = list(torch.randn(3, numel, generator=torch.Generator().manual_seed(0)))
    with shard_groups(3) as (group, *_):
        vectors = [sharded(group, values, [numel // 3]) for values in plain]
        for name, function in FUSED.items():
            group.num_calls = group.num_posts = 0
            function(*vectors)
            assert (group.num_calls, group.num_posts) == (0, 1), name
            function(*plain)
            assert all(map(torch.equal, map(gathered, vectors), plain, strict=True)), name
        assert distance(*vectors[1:]) == pytest.approx(float(torch.dist(*plain[1:])), rel=1e-4)
