"""The disagreement between replicas, from the sketches that workers send to the coordinator."""

import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from gossamer.comm.divergence import js_distance
from gossamer.runtime.measure.consensus import l2_consensus
from gossamer.runtime.membership.protocol import Sketch
from gossamer.runtime.membership.records import workers_of
from gossamer.runtime.membership.state_machine import Membership

SITES_MAX = 8  # that are compared: the work grows with their square
ROUNDS_MAX = 8  # that wait for a slower site


class Disagreement:
    """Collects the sketches of a round until all sites have sent theirs."""

    def __init__(self) -> None:
        self._rounds: dict[tuple[int, int], dict[int, Sketch]] = {}  # by generation and round
        self._compared = (0, 0)

    def add(self, sketch: Sketch, membership: Membership) -> Iterator[dict[str, Any]]:
        """Take a sketch, and yield the fields of the "disagreement" events that are due."""
        key = membership.generation, sketch.round
        if key <= self._compared:
            return
        self._rounds.setdefault(key, {})[sketch.worker] = sketch
        sites = sum(s.phase in ("running", "finished") for s in workers_of(membership.seats))
        if len(self._rounds[key]) >= min(sites, SITES_MAX):
            self._compared = key
        elif len(self._rounds) > ROUNDS_MAX:
            self._compared = min(self._rounds)
        for due in sorted(key for key in self._rounds if key <= self._compared):
            sketches = list(self._rounds.pop(due).values())
            is_alike = len({len(each.parameters) for each in sketches}) == 1
            if len(sketches) > 1 and is_alike and due[0] == membership.generation:
                rows = torch.tensor([each.parameters for each in sketches], device="cpu")
                yield {"round": due[1], "l2": l2_consensus(rows), "js": _js(sketches)}


def _js(sketches: Sequence[Sketch]) -> float | None:
    """Return the JS distance; None unless several sites have predictions, all of one shape."""
    given = [each.predictions for each in sketches if each.predictions]
    if len(given) < 2 or len({(len(rows), len(row)) for rows in given for row in rows}) != 1:
        return None
    distance = js_distance([torch.tensor(rows, device="cpu").log() for rows in given])
    return distance if math.isfinite(distance) else None
