"""Tells a restart from a stop, in a run that `gossamer start` supervises.

For a rollback or a change of settings all processes end as at a stop, the coordinator last, and
their supervisors start them again. A user's stop or drain holds, whether it comes before or after.
"""

from gossamer.runtime.membership.protocol import DismissRequest, PreparedRun
from gossamer.runtime.membership.state_machine import Membership


class Restart:
    """The processes that end only to be started again; none unless the run is `prepared`."""

    def __init__(self, prepared: PreparedRun | None) -> None:
        self._prepared = prepared
        self.peers: set[int] = set()

    def note(self, request: DismissRequest, added: set[int]) -> None:
        """Note a granted request, which has `added` these processes to the leaving ones."""
        if request.worker is not None:
            self.peers.discard(request.worker)
        elif request.restarts and self._prepared is not None:
            self.peers |= added
        else:
            self.peers.clear()

    def status(self, membership: Membership) -> PreparedRun | None:
        """Return the part of the status that supervisors follow."""
        stop = "restart" if self.peers else "stop" if membership.is_stopping else ""
        return self._prepared and self._prepared.model_copy(update={"stop": stop})
