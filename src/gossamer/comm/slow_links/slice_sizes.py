"""When links are too slow for whole models, and how much of a model then fits into a round.

Runs (`gossamer.comm.slow_links.link_fit`) and the planner share these rules.
"""

from typing import Final, NamedTuple

SLICE_CODEC: Final = "ternary"
FINAL_CODEC: Final = "int4"  # no later average makes up for the last one's rounding error
NOISE_S = 2.0  # a busy machine can delay an exchange by as much
SHARE_MIN = 1 / 32  # of the model in a round, even if workers must wait: with less, replicas drift
_FURTHER_STEPS = 0.25  # that slices need for a loss, as a share: they are coarse, and come late
_FILL = 0.9  # of the training's time, as measured times vary
_LATENCIES = (
    4  # a slice may take so many times as long as a few numbers; a smaller one is no faster
)


def all_reduce_vectors(num_workers: int) -> float:
    """Return the vectors that each worker sends in an all-reduce."""
    return 2 * (num_workers - 1) / num_workers


class Exchanges(NamedTuple):
    """A method's own exchanges in a round.

    Args:
        sent: the vectors that a worker sends.
        blocking: those of them that do not travel during the training.
    """

    sent: float
    blocking: float


def is_too_slow(own: Exchanges, vector_s: float, training_s: float) -> bool:
    """Return whether slices reach a loss sooner, on links that take `vector_s` for a vector."""
    waiting_s = max(own.blocking * vector_s, own.sent * vector_s - training_s)
    return waiting_s > _FURTHER_STEPS * training_s + NOISE_S


def fitting_share(*, model_s: float, training_s: float, latency_s: float = 0.0) -> float:
    """Return the share of the model that can be averaged during a round's training.

    Args:
        model_s: the time of an average of the whole model.
        latency_s: the time in which the workers agree on a few numbers, which they do first.
    """
    free_s = max(_FILL * training_s - latency_s, _LATENCIES * latency_s)
    if model_s <= free_s:
        return 1.0
    return max(SHARE_MIN, free_s / model_s)
