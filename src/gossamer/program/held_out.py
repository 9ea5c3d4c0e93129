"""The run's pooled evaluations, as all ranks of a site know them."""

import operator
from itertools import takewhile
from typing import Any

from gossamer.program.ranks.site import Site
from gossamer.program.worker_thread import WorkerThread
from gossamer.runtime.membership.protocol import (
    HeldOutLoss,
)


class HeldOutCopy:
    """Each rank's copy of the evaluation results that rank 0's worker has received."""

    def __init__(self, site: Site, network: WorkerThread) -> None:
        self._site = site
        self._network = network
        self.results: tuple[HeldOutLoss, ...] = ()
        self._last_known: tuple[HeldOutLoss, ...] = ()  # rank 0's source of `results`

    def renew(self) -> None:
        """Broadcast rank 0's evaluation results, so that all ranks decide alike."""

        def changes() -> dict[str, Any]:
            process = self._network.process
            known = process.member.client.held_out if process is not None else ()
            same = takewhile(bool, map(operator.is_, known, self._last_known, strict=False))
            kept = len(list(same))
            self._last_known = known
            return {"kept": kept, "new": [loss.model_dump() for loss in known[kept:]]}

        update = self._site.broadcast(changes)
        new = (HeldOutLoss(**fields) for fields in update["new"])
        self.results = (*self.results[: update["kept"]], *new)
