"""The transfers of whole weights that a run has once: at its start, and to deliver its model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from gossamer.methods.base import Method
from gossamer.plan.question import Question
from gossamer.sim.compute import BYTES_PER_VALUE
from gossamer.sim.network.flow import RATE_PER_BYTE_PER_S
from gossamer.sim.network.paths import SimPaths
from gossamer.sim.network.settings import Network

_FIRST_SITE = 0  # its first weights count, and its final model is delivered


@dataclass(frozen=True, slots=True)
class WeightTransfers:
    """The seconds and bytes of a run's uncompressed weights; 0 where they stay on a machine.

    Args:
        syncer_s: for a syncer's first weights, while the sites train.
        delivery_s: for the final model, to the coordinator.
        num_bytes: of these two.
        unseeded_s: the wait before the first step if the sites build different weights.
    """

    syncer_s: float = 0.0
    delivery_s: float = 0.0
    num_bytes: float = 0.0
    unseeded_s: float = 0.0


def weight_transfers(question: Question, method: Method, network: Network) -> WeightTransfers:
    """Return a run's transfers of the trained parameters in fp32."""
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
        unseeded_s=seconds_to(range(1, question.num_sites)),
    )
