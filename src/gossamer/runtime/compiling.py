"""The preparation of a run's arithmetic before it trains: a CPU's kernels, or a device's check."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from torch import Tensor

from gossamer.comm.codec.kernels import LARGE_VALUES, load_kernels
from gossamer.comm.codec.payloads import has_kernels
from gossamer.comm.context import MethodState
from gossamer.core.shell import install_command
from gossamer.decoupled.vectors.device_check import decodes_like_host
from gossamer.errors import ConfigError
from gossamer.methods.base import Method
from gossamer.notices import notify, notify_once
from gossamer.training.sharding import ShardedTensor, ShardGroup, on_ranks
from gossamer.training.sharding.group import uses_device

_SILENT_S = 5.0  # loading kernels that were compiled before takes less


def prepare_kernels(method: Method, parameters: Tensor, num_values: int) -> None:
    """Load the kernels on all ranks, if the method would use them on a model of this size.

    Raises `ConfigError` if the vectors' device would not keep the other sites' global weights.

    Args:
        parameters: lie where the method's vectors do.
    """
    encoding = method.encoding(MethodState())
    if encoding.keeps_error_down:
        _check_device(parameters)
    codecs = encoding.codec, encoding.codec_down, encoding.codec_across
    is_large_on_cpu = num_values >= LARGE_VALUES and parameters.is_cpu
    if not is_large_on_cpu or not any(map(has_kernels, codecs)):
        return
    with _explaining_wait():
        if isinstance(parameters, ShardedTensor):
            failures = parameters.group.call(_load_on_ranks, num_values)
        else:
            failures = [load_kernels(num_values)]
    if failure := next(filter(None, failures), None):
        notify_once(
            "no_kernels",
            f"Numba cannot be used ({failure}), so encoding and merging this large model take "
            f"several times as long, with the same results; install it with: "
            f"{install_command('cluster')}",
        )


def _check_device(parameters: Tensor) -> None:
    group = parameters.group if isinstance(parameters, ShardedTensor) else None
    device = parameters.device if group is None else group.device
    if device.type in ("cpu", "meta"):
        return
    if not (decodes_like_host(device) if group is None else all(group.call(_check_on_ranks))):
        raise ConfigError(
            f"{device} decodes an update to other bits than a CPU does, so this site's "
            f'weights would differ from the others\'; merge on its CPU: state_on="host" in a '
            f'program, train.device = "cpu" in a recipe'
        )


@on_ranks
@uses_device
def _check_on_ranks(group: ShardGroup) -> bool:
    return decodes_like_host(group.device)


@contextmanager
def _explaining_wait() -> Iterator[None]:
    text = "compiling the kernels that encode and merge a large model; later runs usually skip this"
    timer = threading.Timer(_SILENT_S, partial(notify, "compiles_kernels", text, severity="info"))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


@on_ranks
def _load_on_ranks(group: ShardGroup, num_values: int) -> str | None:
    return load_kernels(num_values) if group.device.type == "cpu" else None
