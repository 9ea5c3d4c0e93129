"""Tensors whose values lie on the ranks of a site, and which its rank 0 computes with.

A site's rank 0 runs the method, unchanged. Its vectors are `ShardedTensor`s: handles without
values. Each operation on a handle is sent to all ranks, and each does it on its own ranges. So a
site has one lease, one vote and one view, and no process holds the whole model.

`placement` says which rank has which elements, and moves them. `group` runs functions on all ranks,
and `tensor` has the handle with its operations. `elementwise` makes one command of a whole
function. `channels` carry the commands and the ranks' notices, `crc` sums up bytes that lie on
several ranks, and `borrowing` gives a rank whole blocks.

Imports nothing else of `training`.
"""

from gossamer.training.sharding.borrowing import borrowed
from gossamer.training.sharding.elementwise import elementwise
from gossamer.training.sharding.group import ShardGroup, ShardJob, moves_values, on_ranks
from gossamer.training.sharding.placement import LocalShard, Placement
from gossamer.training.sharding.tensor import (
    ShardedTensor,
    adopted,
    call,
    copy_all,
    gathered,
    new_sharded,
    placed,
    posted,
)

__all__ = [
    "LocalShard",
    "Placement",
    "ShardGroup",
    "ShardJob",
    "ShardedTensor",
    "adopted",
    "borrowed",
    "call",
    "copy_all",
    "elementwise",
    "gathered",
    "moves_values",
    "new_sharded",
    "on_ranks",
    "placed",
    "posted",
]
