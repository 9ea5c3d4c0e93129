"""The least work of a Decoupled DiLoCo syncer, as the yardstick of `round_costs.py`.

It receives and checksums each learner's tensors, merges them by direction, takes a Nesterov step,
and checksums and sends the result. It saves nothing, and survives no failure.
"""

import socket
import threading
import time

import torch
from contender_worker import OUTER_MOMENTUM, OUTER_RATE
from round_worker import TENSORS
from xxhash import xxh3_64_digest

BLOCK = 1 << 16  # values that stay in the cache


def _learner(address: tuple[str, int], size: int) -> None:
    own, merged = torch.randn(size).numpy(), bytearray(4 * size)
    with socket.create_connection(address) as end:
        for _ in range(TENSORS):
            end.sendall(own.data)
            end.recv_into(merged, flags=socket.MSG_WAITALL)


def _receive_update(end: socket.socket, weights: torch.Tensor, update: torch.Tensor) -> float:
    """Fill `update` with a learner's pseudo-gradient, and return its norm."""
    squares = 0.0
    for block, before in zip(update.split(BLOCK), weights.split(BLOCK), strict=True):
        end.recv_into(block.numpy().data, flags=socket.MSG_WAITALL)
        xxh3_64_digest(block.numpy().data)
        squares += torch.sub(before, block, out=block).dot(block).item()
    return squares**0.5


def round_cpu_s(parameters: int, learners: int) -> float:
    """Return the CPU time of one merge of the whole model, on one thread."""
    torch.set_num_threads(1)
    size = parameters // TENSORS
    state, updates, mean = (
        torch.ones(TENSORS, 2, size),
        torch.ones(learners, size),
        torch.ones(size),
    )
    with socket.create_server(("127.0.0.1", 0)) as server:
        for _ in range(learners):
            threading.Thread(target=_learner, args=(server.getsockname(), size)).start()
        ends = [server.accept()[0] for _ in range(learners)]
    began_s = time.thread_time()
    for weights, momentum in state:
        norms = torch.tensor([_receive_update(e, weights, updates[i]) for i, e in enumerate(ends)])
        torch.mv(updates.T, norms.reciprocal(), out=mean)
        length = (norms.mean() / mean.dot(mean).sqrt()).item()
        for start in range(0, size, BLOCK):
            w, m, direction = (
                vector[start : start + BLOCK] for vector in (weights, momentum, mean)
            )
            m.mul_(OUTER_MOMENTUM).add_(direction, alpha=length)
            w.sub_(direction, alpha=OUTER_RATE * length).sub_(m, alpha=OUTER_RATE * OUTER_MOMENTUM)
            xxh3_64_digest(w.numpy().data)
            for end in ends:
                end.sendall(w.numpy().data)
    for end in ends:
        end.close()
    return time.thread_time() - began_s
