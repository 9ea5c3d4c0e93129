"""The planner's constants for costs beside training: pauses, host memory and disk.

A site has one rank for each GPU, and each rank works on its own share of the model with one core.
The constants are measured on a CPU, with the benchmarks `pause`, `round_costs` and `site_memory`.
The costs of merges through a syncer are in `gossamer.decoupled.costs`.
"""

from dataclasses import dataclass

from gossamer.comm.all_reduce.segments import PLAIN_VALUES_MAX, SEGMENT_MESSAGES_MAX

PAUSE_S_PER_PARAMETER = 0.65 / 64e6
"""Seconds of one core for the arithmetic and the copies of one exchange in fp32."""

CODEC_PAUSE_FACTOR = 1.3
"""The factor on that time with a codec."""

METHOD_PAUSE_FACTORS = {"GlobalM1": 0.3}
"""The pause of a preset or a method, as a multiple of DiLoCo's; 1 for all others."""

SHARDED_PAUSE_FACTOR = 1.2
"""The factor on a rank's share of that time in a site of several (`benchmarks/site_cpu.py`)."""

DIRECTING_SHARE = 0.2
"""What rank 0 adds for the site's messages, as a share of a single process's time."""

DIRECTED_PARAMETERS_MAX = PLAIN_VALUES_MAX * SEGMENT_MESSAGES_MAX // 2
"""The size from which a model's messages become longer instead of more."""

CHECKPOINT_COPY_BYTES_PER_S = 0.8e9
"""The rate at which one core copies state for a checkpoint, which is written beside training."""

CPU_COPIES_S_PER_PARAMETER = 5e-9
"""One core's time for the copies of a merge, for which a loop on CPUs stops."""

STEADY_CORES = 0.025
"""The cores that a host spends on reports and supervision, with its share of the coordinator."""

NUMBA_BYTES = 160e6
"""The memory that Numba and the compiled kernels add to a process."""

TEMPORARIES_SHARE = 0.2
"""The host memory of messages and intermediate results, as a share of that of the state."""


@dataclass(frozen=True, slots=True)
class StateBytes:
    """The size of the state of a whole site, or of all syncers together.

    Args:
        held: bytes that stay in host memory.
        saved: bytes that a checkpoint copies.
        reused: bytes of the payloads and other vectors that a method keeps beside its state.
    """

    held: float
    saved: float
    reused: float = 0.0

    def host_memory(self, num_processes: int) -> float:
        """Return the peak host memory of each of the processes that divide this state."""
        return ((1 + TEMPORARIES_SHARE) * self.held + self.reused + self.saved) / num_processes

    def checkpoint_s(self, num_processes: int) -> float:
        """Return the seconds in which these processes copy it for a checkpoint."""
        return self.saved / CHECKPOINT_COPY_BYTES_PER_S / num_processes

    def save_s(self, num_processes: int, disk_rate: float) -> float:
        """Return the seconds in which they copy a checkpoint, and write it at this rate."""
        return self.checkpoint_s(num_processes) + self.saved / disk_rate


def exchange_s(num_parameters: float, num_ranks: int, *, has_codec: bool) -> float:
    """Return the seconds of arithmetic, copies and encoding for one exchange of the model."""
    factor = CODEC_PAUSE_FACTOR if has_codec else 1.0
    work = num_parameters
    if num_ranks > 1:
        directing = DIRECTING_SHARE * min(num_parameters, DIRECTED_PARAMETERS_MAX)
        work = SHARDED_PAUSE_FACTOR * num_parameters / num_ranks + directing
    return factor * PAUSE_S_PER_PARAMETER * work
