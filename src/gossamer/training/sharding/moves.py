"""The copy of a sharded tensor to another placement, by gloo from rank to rank."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from gossamer.training.sharding.placement import LocalShard

_SHORT_BYTES = 16 << 10  # of a piece that is cheaper to copy than to send alone


def move_values(backend: Any, tag: int, source: LocalShard, target: LocalShard) -> None:
    """Send, receive and copy this rank's pieces; all ranks call it. Raises `RuntimeError`.

    Args:
        backend, tag: a gloo group, and a tag that nothing else uses in it.
    """
    rank = backend.rank()
    sent = defaultdict[int, list[Tensor]](list)
    received = defaultdict[int, list[Tensor]](list)
    read = written = 0
    for length, sender, receiver in source.placement.moves(target.placement, rank):
        if sender == rank:
            sent[receiver].append(source.local[read : read + length])
            read += length
        if receiver == rank:
            received[sender].append(target.local[written : written + length])
            written += length
    own = zip(sent.pop(rank, ()), received.pop(rank, ()), strict=True)
    transfers = []
    staged = list[tuple[Tensor, Tensor]]()
    for sender, rooms in _messages(received):
        host = rooms[0]
        lengths = [room.numel() for room in rooms]
        if len(rooms) > 1 or not host.is_cpu:
            host = torch.empty(sum(lengths), dtype=host.dtype, device="cpu")
            staged += zip(torch.split(host, lengths), rooms, strict=True)
        transfers.append(backend.recv([host.view(torch.uint8)], sender, tag))
    for receiver, pieces in _messages(sent):
        joined = torch.cat(pieces) if len(pieces) > 1 else pieces[0]
        transfers.append(backend.send([joined.cpu().view(torch.uint8)], receiver, tag))
    for values, room in own:
        room.copy_(values)
    for transfer in transfers:
        transfer.wait()
    for values, room in staged:
        room.copy_(values)


def _messages(by_rank: Mapping[int, list[Tensor]]) -> Iterator[tuple[int, list[Tensor]]]:
    """Yield the rank and the pieces of each message: one long piece, or all short ones."""
    for rank, pieces in by_rank.items():
        yield from ((rank, [piece]) for piece in pieces if piece.nbytes > _SHORT_BYTES)
        if short := [piece for piece in pieces if piece.nbytes <= _SHORT_BYTES]:
            yield rank, short
