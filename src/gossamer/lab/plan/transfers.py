"""The transfers and the writing of whole weights that a run has once, at its start or its end."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from gossamer.comm.codec.registry import codec_of
from gossamer.lab.plan.question import Question
from gossamer.methods.base import Method
from gossamer.runtime.ending.final_tensors import DIFFERENCE_CODEC
from gossamer.sim.compute import BYTES_PER_VALUE
from gossamer.sim.network.flow import RATE_PER_BYTE_PER_S
from gossamer.sim.network.paths import SimPaths
from gossamer.sim.network.settings import Network

_FIRST_SITE = 0  # its first weights count, and its final model is delivered
# One core's time for each parameter of a best model or an EMA, with its copies and its disk; as in
# `benchmarks/same_model/start_and_end.py`.
_DIFFERENCE_S = 34e-9


@dataclass(frozen=True, slots=True)
class WeightTransfers:
    """The seconds and bytes of a run's whole weights; 0 where they stay on a machine.

    Args:
        syncer_s: for a syncer's first weights, while the sites train.
        delivery_s: for the final model, to the coordinator.
        num_bytes: of these two.
        writing_s: for the final model, to the slowest site's disk.
        unseeded_s: the wait before the first step if the sites build different weights.
        best_model_s: the wait after the last step for a best model that only one site has.
        ema_s: likewise for the mean of the sites' EMAs.
    """

    syncer_s: float = 0.0
    delivery_s: float = 0.0
    num_bytes: float = 0.0
    unseeded_s: float = 0.0
    best_model_s: float = 0.0
    ema_s: float = 0.0
    writing_s: float = 0.0


def weight_transfers(question: Question, method: Method, network: Network) -> WeightTransfers:
    """Return a run's transfers of the trained parameters."""
    own_machine = question.num_sites
    paths = SimPaths(network, own_machine + 1)
    model_bytes = BYTES_PER_VALUE["fp32"] * question.num_trained

    def seconds_to(receivers: Sequence[int]) -> float:
        """Return the time of the busiest link, if the first site sends each of these a model."""
        models = Counter(link for peer in receivers for link in paths[_FIRST_SITE, peer].links)
        load = max((count / paths.capacity[link] for link, count in models.items()), default=0)
        return load * model_bytes * RATE_PER_BYTE_PER_S

    has_one_syncer = method.num_syncers > 0 and not method.spreads_syncers
    syncers = []
    if has_one_syncer and question.syncer_site() is None:
        syncers.append(own_machine)
    coordinator = question.coordinator_site(int(has_one_syncer))
    if coordinator is None:
        coordinator = own_machine
    coordinators = [] if coordinator == _FIRST_SITE else [coordinator]
    return WeightTransfers(
        syncer_s=seconds_to(syncers),
        delivery_s=seconds_to(coordinators),
        num_bytes=model_bytes * len(syncers + coordinators),
        writing_s=model_bytes / min(map(question.disk_rate_of, question.sites)),
        unseeded_s=seconds_to(range(1, question.num_sites)),
        best_model_s=_difference_s(question, paths, copies=1),
        ema_s=_difference_s(question, paths, copies=2 * (1 - 1 / question.num_sites)),
    )


def _difference_s(question: Question, paths: SimPaths, *, copies: float) -> float:
    """Return the time to share a difference from the final model; see `final_tensors`.

    Args:
        copies: of the encoded difference, that a site's link carries.
    """
    others = range(1, question.num_sites)
    if not others:
        return 0.0
    rate = min(min(paths[_FIRST_SITE, peer].rate, paths[peer, _FIRST_SITE].rate) for peer in others)
    num_bytes = copies * codec_of(DIFFERENCE_CODEC).num_bytes(round(question.num_trained))
    link_s: float = num_bytes * RATE_PER_BYTE_PER_S / rate
    return max(link_s, _DIFFERENCE_S * question.num_trained)  # they work at the same time
