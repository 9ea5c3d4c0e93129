"""The time of merges through a syncer, for the simulator, the planner and the interval rule.

A merge takes time in three places. A site's loop copies the values and adds the update. Beside the
loop, each rank encodes and applies its share of them, on its GPU if it has one. The syncer decodes
the sites' answers and takes the outer step, with several threads where it has the cores.

`COMPILED` is measured between real processes, by `benchmarks/merge_costs.py`. It leaves out the
part that falls with a fragment's size, and that other threads do. A GPU's costs are calculated from
its memory traffic, and not measured. The other costs are estimates.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto
from statistics import median_low

from gossamer.core.process.cores import THREADS_MAX

FRAGMENT_S = 0.006
"""The loop's time for each fragment: two hand-offs, and messages that hold the interpreter."""

PRODUCT_S = 0.035e-9
"""One core's time for a matrix product with a thin factor, for each value and rank."""

_COPIES_S = 0.5e-9  # for each value, between a GPU and its host in both directions
# Plain bf16 weights are updated with their fp32 copy, so 14 bytes travel in place of 8. The loop
# also copies that one into pinned memory, in 0.5 ns.
_PLAIN_BF16_COPIES_S = _COPIES_S * 14 / 8 + 0.5e-9
_KERNELS_S = 0.1e-9  # for each value: about 150 bytes of a GPU's memory traffic, at 1.5 TB/s
_PLAIN_BF16_KERNELS_S = 1.5 * _KERNELS_S  # with the passes over their fp32 copy
_STREAMING_S = _COPIES_S * 18 / 8  # 16 to 20 bytes travel in place of 8
# Of a rank. Training takes 16 bytes for each, and their state a quarter of the rest of 80 GB.
_RESIDENT_VALUES_MAX = 1.4e9
_HANDLING_S = 11e-9  # for each value: messages and the log, at a site (6) and for it at a syncer
_COSTS_KEPT = 4


class MergeWork(Enum):
    """The work of one fragment's merge, in the order in which it is done."""

    READ = auto()  # the loop copies the parameters
    ENCODE = auto()  # a learner checks and encodes the copy
    DECODE = auto()  # the syncer adds one learner's answer to the mean
    STEP = auto()  # the syncer takes the outer step, and encodes it
    APPLY = auto()  # a learner decodes and checks the update
    WRITE = auto()  # the loop adds it to the parameters
    FACTORS = auto()  # any process works on factors; counted in `factor_products`
    REPLAY = auto()  # a process that has missed the update decodes and checks it
    DISK = auto()  # it reads the update from a log; counted in bytes


@dataclass(frozen=True, kw_only=True)
class MergeCosts:
    """The seconds of one core or GPU for each value, by the names in `MergeWork`."""

    encode_s: float
    decode_s: float
    step_s: float
    apply_s: float
    product_s: float = PRODUCT_S

    def learner_s(self, num_values: float) -> float:
        """Return a site's seconds beside its loop, for one merge."""
        return num_values * (self.encode_s + self.apply_s)

    def syncer_s(self, num_values: float, num_learners: int) -> float:
        """Return a syncer's CPU seconds for one merge."""
        return num_values * (self.step_s + num_learners * self.decode_s)

    def handling_s(self, num_values: float, num_learners: int) -> float:
        """Return a host's further CPU seconds for one merge, with its share of the syncers."""
        return num_values * _HANDLING_S + self.syncer_s(num_values, num_learners) / num_learners


COMPILED = MergeCosts(encode_s=1.1e-9, decode_s=0.9e-9, step_s=1.5e-9, apply_s=1.9e-9)
"""With the kernels of `gossamer.comm.codec.kernels`."""

NOT_COMPILED = MergeCosts(encode_s=9.5e-9, decode_s=3.5e-9, step_s=16e-9, apply_s=10e-9)
"""With a codec in plain PyTorch."""

UNCOMPRESSED = MergeCosts(encode_s=1.5e-9, decode_s=8.5e-9, step_s=7e-9, apply_s=2e-9)
"""Without a codec."""


# A pass over memory takes as long as a product of rank 16.
_PRODUCTS_AND_PASSES = {
    MergeWork.ENCODE: (3, 5),
    MergeWork.DECODE: (1, 0),
    MergeWork.STEP: (4, 7),
    MergeWork.APPLY: (2, 5),
    MergeWork.REPLAY: (1, 3),
}
_PASS_RANK = 16
_USUAL_RANK = 32  # at which a GPU takes as long for a partial merge as for a dense one
# A site's ranks send a tile's change to its owner, and each decodes the factors for its own rows.
_PASSES_OF_RANKS = {MergeWork.ENCODE: 1, MergeWork.APPLY: 1}

MASK_PRODUCTS = 14 * _PASS_RANK
"""The further cost of a value whose matrix has a mask, other than of whole rows and columns."""


def factor_products(work: MergeWork, rank: int, *, is_sharded: bool = False) -> int:
    """Return the cost of this work with factors, in `MergeCosts.product_s` for each value."""
    products, passes = _PRODUCTS_AND_PASSES[work]
    if is_sharded:
        passes += _PASSES_OF_RANKS.get(work, 0)
    return products * rank + passes * _PASS_RANK


def partial_costs(
    dense: MergeCosts, rank: int, num_slices: int, *, is_sharded: bool = False
) -> MergeCosts:
    """Return the costs of a partial merge, whose slice has those of a `dense` one."""

    def cost(work: MergeWork, dense_s: float) -> float:
        products = factor_products(work, rank, is_sharded=is_sharded)
        return dense.product_s * products + dense_s / num_slices

    return MergeCosts(
        encode_s=cost(MergeWork.ENCODE, dense.encode_s),
        decode_s=cost(MergeWork.DECODE, dense.decode_s),
        step_s=cost(MergeWork.STEP, dense.step_s),
        apply_s=cost(MergeWork.APPLY, dense.apply_s),
    )


@dataclass(frozen=True, kw_only=True)
class SiteWork:
    """The facts about a site that decide where the work of its merges is done.

    Args:
        model_values: the trained values of the whole model.
        plain_bf16: its weights have no fp32 copy besides Gossamer's.
    """

    model_values: float
    ranks: int = 1
    is_on_cpu: bool = False
    plain_bf16: bool = False

    @property
    def _is_resident(self) -> bool:
        """True if its GPUs are assumed to have room for the state."""
        return not self.is_on_cpu and self.model_values <= _RESIDENT_VALUES_MAX * self.ranks

    def costs(self, on_cpu: MergeCosts) -> MergeCosts:
        """Return the costs of its ranks' arithmetic, given those on a CPU."""
        if self.is_on_cpu:
            return on_cpu
        merge_s = _KERNELS_S if self._is_resident else _KERNELS_S + _STREAMING_S
        works = MergeWork.ENCODE, MergeWork.APPLY
        product_s = merge_s / sum(factor_products(work, _USUAL_RANK) for work in works)
        if self.ranks > 1 and not self._is_resident:  # they stream only partial merges
            return replace(on_cpu, product_s=product_s)
        return replace(on_cpu, encode_s=merge_s / 2, apply_s=merge_s / 2, product_s=product_s)

    def pause_s(self, num_values: float, num_fragments: int, on_cpu: MergeCosts) -> float:
        """Return the time that a merge of so many values takes from its loop."""
        if self._is_resident:  # the kernels take the GPU from the steps
            value_s = _PLAIN_BF16_KERNELS_S if self.plain_bf16 else _KERNELS_S
        else:
            value_s = _PLAIN_BF16_COPIES_S if self.plain_bf16 else _COPIES_S
        seconds = num_fragments * FRAGMENT_S + num_values * value_s / self.ranks
        if self.is_on_cpu:  # the loop also shares its cores with the codecs
            seconds += on_cpu.learner_s(num_values) / self.ranks
        return seconds


def syncer_threads(cores: int) -> int:
    """Return how many of its machine's cores a syncer uses."""
    return min(cores, THREADS_MAX)


class MergeCost:
    """The `seconds` that a merge of all fragments takes from a loop: the median of recent merges.

    Messages count with constants. Their thread also does steady work, such as reports, so its time
    would grow with the interval, and lengthen that in turn.

    Args:
        overhead_s: see `LetterContext.overhead_s`. If it stands still, the estimate stays.
        handling_s: that of one merge; see `MergeCosts`.
    """

    def __init__(
        self,
        estimate_s: float,
        num_fragments: int,
        overhead_s: Callable[[float], float],
        handling_s: float = 0.0,
    ) -> None:
        self.seconds = estimate_s
        self._recent = deque([estimate_s], maxlen=_COSTS_KEPT)
        self._num_fragments = num_fragments
        self._num_updates = 0
        self._overhead_s = overhead_s
        self._handling_s = handling_s
        self._total_s = overhead_s(0.0)

    def count_update(self) -> None:
        """Count one fragment's update, and take a measurement after a whole model's."""
        self._num_updates += 1
        if self._num_updates % self._num_fragments == 0:
            before_s = self._total_s
            self._total_s = self._overhead_s(self._handling_s)
            if self._total_s > before_s:
                messages_s = self._num_fragments * FRAGMENT_S
                self._recent.append(self._total_s - before_s + messages_s)
                self.seconds = median_low(self._recent)  # disturbances only ever add time
