"""Compiled kernels: the arithmetic of three levels, `int4` and `int8` in one pass over memory.

Each kernel has a plain PyTorch form with the same bits, beside its caller. That form serves GPUs,
other number types, small models and installations without Numba, so processes with and without
kernels train together. Numba takes a second to load, and more to compile for the first time, so
only a process with a large model imports it.

This module checks all sizes before it passes addresses to `gossamer.comm.codec.loops`.

One user's processes on a machine compile `in_turn`, so that the first does the work for all.
"""

import fcntl
import math
import os
import tempfile
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from itertools import chain
from pathlib import Path
from threading import Event
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.core.process.cores import on_threads, thread_shares
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.profiling import profiled
from gossamer.errors import check

_POLL_S = 0.05
LARGE_VALUES = 1 << 23
"""The size of a model from which kernels save more time than Numba takes to load."""

BLOCK_MAX = 1 << 16
"""The longest block of a codec that kernels take; it has to fit the cache."""

_CALL_VALUES = 1 << 24  # between two heartbeats
_THREAD_VALUES = 1 << 19  # that a thread takes at a time
_DISTANCE_BLOCK = 512
_COMPILING_S = 45.0  # the longest wait for another process that compiles

Runs = Sequence[Tensor]
"""A vector that lies in several places, as its flat parts in order."""

_loading = threading.Lock()
_has_large_model = False


@contextmanager
def in_turn(name: str, patience_s: float) -> Iterator[None]:
    """Run a block when no other process is in one of this name.

    A turn only saves work. So the block also runs after `patience_s`, and where there is no lock.
    """
    with ExitStack() as stack:
        with suppress(OSError):
            path = Path(tempfile.gettempdir(), f"gossamer-{name}-{os.getuid()}.lock")
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            stack.callback(os.close, descriptor)
            for _ in range(round(patience_s / _POLL_S)):
                if _try_lock(descriptor):
                    break
                Event().wait(_POLL_S)
        yield


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)  # which a fork does not inherit
    except BlockingIOError, PermissionError:
        return False
    return True


class Sections(NamedTuple):
    """The bytes of a payload's scales and codes, and its format."""

    scales: Tensor
    codes: Tensor
    numel: int
    block: int
    values_per_byte: int
    is_unshortened: bool = False


def load_kernels(num_values: int) -> str | None:
    """Compile the kernels if a model of this size is large; return why that has failed, or None."""
    global _has_large_model  # noqa: PLW0603
    if num_values < LARGE_VALUES:
        return None
    with _loading:
        result = _compiled()
    _has_large_model = True
    return result if isinstance(result, str) else None


def kernels_for(*vectors: Runs) -> Kernels | None:
    """Return the kernels if this process has them, and they take these vectors; else None."""
    if not all(_is_host_fp32(run) for runs in vectors for run in runs):
        return None
    load_kernels(numel_of(vectors[0]))
    result = _compiled() if _has_large_model else None
    return result if isinstance(result, Kernels) else None


def numel_of(runs: Runs) -> int:
    """Return the length of a vector."""
    return sum(run.numel() for run in runs)


@cache
def _compiled() -> Kernels | str:
    """Return the kernels, or why there are none."""
    try:
        numba, loops = _import_numba()
    except ImportError as error:
        return " ".join(str(error).split())
    if numba.config.DISABLE_JIT:
        return "NUMBA_DISABLE_JIT is set"
    try:
        return Kernels(loops, is_cached=True)
    except OSError, RuntimeError:  # no folder for the cache can be written to
        return Kernels(loops, is_cached=False)


def _import_numba() -> tuple[Any, Any]:
    """Return Numba and the module of loops. Raises `ImportError`, whatever has failed."""
    try:
        import numba

        from gossamer.comm.codec import loops
    except Exception as error:  # it imports other packages, and fails in any way at odd versions
        raise ImportError(f"{type(error).__name__}: {error}") from error
    return numba, loops


class Kernels:
    """The compiled loops, for vectors that `kernels_for` has accepted."""

    def __init__(self, loops: Any, *, is_cached: bool) -> None:
        self._module = loops
        compiling = loops.compiled(is_cached=is_cached)
        self._loops = dict([next(compiling)])  # with which Numba starts up, in each process
        # One process of a machine compiles the rest, and the others find it in the cache.
        with in_turn("kernels", _COMPILING_S if is_cached else 0.0):
            self._loops.update(compiling)

    def encode(self, values: Runs, into: Sections) -> bool:
        """Write the payload of `values`; return false if the codec cannot hold a value."""
        return not math.isnan(self.encode_difference(values, (), into))

    @profiled("encode")
    def encode_difference(self, values: Runs, less: Runs, into: Sections) -> float:
        """Write the payload of `values - less`, and return their `squared_distance`.

        The result is NaN if the codec cannot hold a value.
        """
        numel = into.numel
        subtrahend = _table(less, numel if less else 0)
        given = self._payload(into), _table(values, numel), subtrahend
        return float(sum(self._run("encode", numel, into.block, given)))

    @profiled("decode")
    def decode(self, payload: Sections, out: Tensor, *, factor: float = 1.0) -> None:
        """Write a payload's values to `out`, with its scales multiplied by `factor`."""
        check(out.numel() == payload.numel, "a kernel's vectors differ in length")
        given = self._payload(payload), np.float32(factor), out.data_ptr()
        self._run("decode", payload.numel, payload.block, given)

    @profiled("decode")
    def subtract_decoded(self, base: Runs, payload: Sections, out: Runs) -> int:
        """Write `base` less a payload's values to `out`, and return the sum of its 64-bit words."""
        numel = payload.numel
        given = self._payload(payload), _table(base, numel), _table(out, numel)
        return sum(self._run("subtract_decoded", numel, payload.block, given))

    @profiled("decode")
    def advance(self, base: Runs, payload: Sections, values: Runs) -> None:
        """Copy `values` to `base`, and subtract from them the old `base` less the payload's."""
        numel = payload.numel
        given = self._payload(payload), _table(base, numel), _table(values, numel)
        self._run("advance", numel, payload.block, given)

    @profiled("outer_step")
    def merge(
        self,
        delta: Tensor | Sequence[tuple[Sections, float]],
        coefficients: Sequence[float],
        update: Sections,
        *,
        weights: Runs,
        momentum: Runs,
        error: Tensor | None,
    ) -> tuple[int, float]:
        """Encode an outer step as `update`, and apply its decoded values.

        Args:
            delta: the pseudo-gradient, or payloads in the format of `update` with their shares.
            coefficients: see `gossamer.comm.codec.loops.Coefficients`.
            momentum: no runs if the step has none.
            error: bf16; it is added to the step, and overwritten with the rounding error.

        Returns:
            The sum of the new weights' 64-bit words, and 0. In place of the 0 a magnitude that the
            codec cannot hold: then only a part of the step was taken.
        """
        numel = update.numel
        if error is not None:
            _check_bytes(error, numel * torch.bfloat16.itemsize)
        given = (
            self._payload(update),
            *self._delta(delta, update),
            self._module.Coefficients(*map(np.float32, coefficients)),
            _table(weights, numel),
            _table(momentum, numel if momentum else 0),
            0 if error is None else error.data_ptr(),
        )
        results = self._run("merge", numel, update.block, given)
        refused = [magnitude for _, magnitude in results if magnitude != 0]
        return sum(total for total, _ in results), refused[0] if refused else 0.0

    def _delta(
        self, delta: Tensor | Sequence[tuple[Sections, float]], like: Sections
    ) -> tuple[NDArray[Any], ...]:
        """Return the addresses of a merge's answers, their shares, and a dense vector's table."""
        if isinstance(delta, Tensor):
            return np.empty((0, 2), np.int64), np.empty(0, np.float32), _table([delta], like.numel)
        answers = [self._payload(answer) for answer, _ in delta]
        formats = {(each.numel, each.block, each.values_per_byte) for each in [*answers, like]}
        check(len(answers) > 0 and len(formats) == 1, "a kernel's payloads differ in format")
        addresses = np.array([(answer.scales, answer.codes) for answer in answers], np.int64)
        return addresses, np.array([share for _, share in delta], np.float32), _table((), 0)

    def squared_distance(self, one: Runs, other: Runs) -> float:
        """Return the sum of two vectors' squared differences; its last bits depend on the CPU."""
        numel = numel_of(one)
        given = numel, _DISTANCE_BLOCK, _table(one, numel), _table(other, numel)
        return float(sum(self._run("squared_distance", numel, _DISTANCE_BLOCK, given)))

    def run_pass(self, name: str, *vectors: Tensor) -> None:
        """Run a loop of a partial merge, on vectors of the types that it takes."""
        numel = vectors[0].numel()
        for vector in vectors:
            _check_bytes(vector, numel * vector.element_size())
        self._loops[name](numel, *(vector.data_ptr() for vector in vectors))

    def _payload(self, sections: Sections) -> Any:
        scales, codes, numel, block, values_per_byte, is_unshortened = sections
        _check_bytes(scales, -(-numel // block) * torch.bfloat16.itemsize)
        _check_bytes(codes, -(-numel // values_per_byte))
        addresses = scales.data_ptr(), codes.data_ptr()
        return self._module.Payload(*addresses, numel, block, values_per_byte, int(is_unshortened))

    def _run(self, name: str, numel: int, block: int, given: Sequence[Any]) -> list[Any]:
        """Run a loop on all blocks of a vector, and return each call's result; threads share it."""
        is_alone = torch.get_num_threads() == 1
        ranges = _ranges(numel, block, _CALL_VALUES if is_alone else _THREAD_VALUES)

        def run_share(share: slice) -> list[Any]:
            return self._run_ranges(name, ranges[share], block, given)

        return list(chain.from_iterable(on_threads(run_share, thread_shares(len(ranges)))))

    def _run_ranges(
        self, name: str, ranges: Iterable[range], block: int, given: Sequence[Any]
    ) -> list[Any]:
        memory = torch.empty(self._module.NUM_ROOMS, block, dtype=torch.float32, device="cpu")
        rooms = tuple(range(memory.data_ptr(), memory.data_ptr() + memory.nbytes, 4 * block))
        results = []
        for blocks in ranges:
            results.append(self._loops[name](blocks.start, blocks.stop, rooms, *given))
            beat()
        return results


def _is_host_fp32(run: Tensor) -> bool:
    is_plain = type(run) is Tensor and run.is_cpu
    return is_plain and run.dtype is torch.float32 and run.is_contiguous()


def _check_bytes(section: Tensor, num_bytes: int) -> None:
    is_plain = type(section) is Tensor and section.is_cpu and section.is_contiguous()
    check(is_plain and section.nbytes == num_bytes, "a kernel's payload does not fit its vector")


def _table(runs: Runs, numel: int) -> NDArray[np.int64]:
    """Return the run table of a vector that must have `numel` values."""
    rows = []
    start = 0
    for run in runs:
        if length := run.numel():
            rows.append((start, start + length, run.data_ptr()))
            start += length
    check(start == numel, "a kernel's vectors differ in length")
    return np.array(rows, np.int64).reshape(-1, 3)


def _ranges(numel: int, block: int, values_max: int) -> list[range]:
    """Divide a vector's blocks into ranges of about `values_max` values at most."""
    blocks = range(-(-numel // block))
    step = -(-values_max // block)
    return [blocks[first : first + step] for first in blocks[::step]]
