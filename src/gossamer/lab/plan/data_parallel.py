"""The times of DDP, plain and with PowerSGD, on the sites of a question.

Both reduce 16-bit values in a ring after each step. PowerSGD's epochs are fitted to the tiny models
of `benchmarks/race`, so they hold only if a large model needs no higher rank. As there, it holds
the peak learning rate for longer. It also compresses from the first step on, which PyTorch's hook
can do if DDP has `find_unused_parameters=True`.
"""

from itertools import permutations
from typing import NamedTuple

from gossamer.lab.plan.estimate import all_reduce_cost
from gossamer.lab.plan.evidence import is_long
from gossamer.lab.plan.model import lora_count
from gossamer.lab.plan.question import Question
from gossamer.runtime.performance.epoch_factor import Kind
from gossamer.sim.network.paths import SimPaths

OVERLAP = 1 / 3  # of a step hides its all-reduces: the second of two backward passes
_RANKS = (1, 2, 4, 8)  # those that the race has measured
_ALL_REDUCES = 3  # in a step of PowerSGD: the vectors, and then each factor
_EXCESS_AT_RANK_ONE: dict[Kind, float] = {"fine-tuning": 0.9, "from scratch": 1.8}
_LORA_EXCESS_AT_RANK_ONE = 0.45
_HELD_PEAK_FACTOR = 0.9  # on one machine's epochs, with the default method's schedule


class PowerSgd(NamedTuple):
    """A run of PowerSGD that reaches one machine's loss with `factor` times the epochs."""

    rank: int
    factor: float
    time_s: float


def is_like_the_race(question: Question) -> bool:
    """Return whether PowerSGD can be estimated: the run is short, and its model has no experts."""
    model = question.model()
    return not is_long(question.num_steps) and model.num_active == model.num_parameters


def power_sgd_factor(rank: int, kind: Kind, *, is_lora: bool) -> float:
    """Return the factor on the epochs with which PowerSGD reaches one machine's loss."""
    excess = _LORA_EXCESS_AT_RANK_ONE if is_lora else _EXCESS_AT_RANK_ONE[kind]
    return _HELD_PEAK_FACTOR + excess / rank


def _step_s(question: Question, share: float = 1, all_reduces: int = 1) -> float:
    """Return the time of a step that reduces this share of the trained values."""
    sites = question.num_sites
    network = question.links()
    dense_s, _ = all_reduce_cost(question, network, "bf16")
    paths = SimPaths(network, sites + 1)
    latency_s = max(paths[pair].latency_ns for pair in permutations(range(sites), 2)) / 1e9
    exchange_s = share * dense_s + all_reduces * 2 * (sites - 1) * latency_s
    compute_s = max(question.step_times())
    return compute_s + max(0, exchange_s - OVERLAP * compute_s)


def ddp_s(question: Question) -> float:
    """Return the time of plain DDP."""
    return question.num_steps * _step_s(question)


def _values_per_rank(question: Question) -> int:
    """Return the sum of the trained matrices' rows and columns; of adapters, the longer sides."""
    shape = question.model().shape
    in_layers = lora_count(shape, 1)
    if question.lora:
        return in_layers
    num_tables = 1 if shape.tie_embeddings else 2
    return in_layers + num_tables * (shape.vocab_size + shape.dim)


def fastest_power_sgd(question: Question, kind: Kind) -> PowerSgd:
    """Return PowerSGD with the rank that reaches one machine's loss first."""

    def with_rank(rank: int) -> PowerSgd:
        share = min(1, rank * _values_per_rank(question) / question.num_trained)
        factor = power_sgd_factor(rank, kind, is_lora=bool(question.lora))
        steps_s = factor * question.num_steps * _step_s(question, share, _ALL_REDUCES)
        return PowerSgd(rank, factor, steps_s)

    return min(map(with_rank, _RANKS), key=lambda run: run.time_s)
