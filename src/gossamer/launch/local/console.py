"""The console of a local launch: the run's events in words, and its programs' lines."""

import time
from collections.abc import Callable
from typing import Any

from gossamer.launch.processes.repeats import WAIT_S, RepeatFilter
from gossamer.launch.processes.supervisor import DEATH_LINES
from gossamer.notices import hides_details, notify
from gossamer.report.cluster_view import ClusterView
from gossamer.report.event_lines import event_line
from gossamer.runtime.guard.alarms import GUARD_EVENTS

_SHOWN = ("leaving", "lost", "busy", "waiting", "rollback", *GUARD_EVENTS)  # the coordinator's
_LINES = {
    "started": "is started again ({place})",
    "placed": "is {place}",
    "device": "trains on {message}",
    **DEATH_LINES,
    "out_of_sync": "joins again: {reason}",
    "note": "says: {message}",
    "disk": "says: {message}",
    "warning": "warns: {message}",
}
_REPEATS_HIDDEN = (
    "the sites print alike, so only one's lines are shown, with all errors and all lines that "
    "differ; the rest is in worker-*/log.txt, and under --verbose"
)


class LocalConsole:
    """Writes lines to a view; `name` returns that of a peer id."""

    def __init__(self, view: ClusterView, name: Callable[[int], str]) -> None:
        self._view = view
        self._name = name
        # A pipe gets all lines, as scripts read each site's results from it.
        self._repeats = RepeatFilter[int]() if view.is_live and hides_details() else None
        self._has_explained = False

    def on_coordinator_event(self, kind: str, fields: dict[str, Any]) -> None:
        """Show an event of the coordinator, unless it is routine."""
        is_in_table = kind == "waiting" and self._view.is_live
        has_joined_from_donor = kind == "joined" and fields["start"] == "donor"
        if (kind in _SHOWN and not is_in_table) or has_joined_from_donor:
            self._view.say(event_line(kind, fields, name=self._name))

    def on_process_event(self, peer_id: int, kind: str, fields: dict[str, Any]) -> None:
        """Show an event of a worker, a syncer or its supervisor, unless it is routine."""
        name = self._name(peer_id)
        if kind in DEATH_LINES:  # its last lines say why
            self.show_due(wait_s=0)
        is_first_start = kind == "started" and fields["restarts"] == 0
        if kind == "settings_changed":
            self._view.say(event_line(kind, fields, name=self._name))
        elif kind == "note" and fields["message"].startswith(f"{name} "):
            self._view.say(fields["message"])
        elif kind in _LINES and not is_first_start:
            self._view.say(f"{name} {_LINES[kind].format(**fields)}")

    def on_line(self, site: int, line: str, *, leads: bool, is_traceback: bool) -> None:
        """Take a line of a site's program; `leads` as in `RepeatFilter.add`."""
        if self._repeats is None:
            self._pass_on([(site, line)])
        elif is_traceback:
            self._pass_on(self._repeats.add_error(site, [line], time.monotonic()))
        else:
            self._pass_on(self._repeats.add(site, line, time.monotonic(), leads=leads))

    def show_due(self, wait_s: float = WAIT_S) -> None:
        """Show the lines that have waited so long in vain for a like one."""
        if self._repeats is None:
            return
        self._pass_on(self._repeats.due(time.monotonic(), wait_s))
        if self._repeats.num_hidden and not self._has_explained:
            self._has_explained = True
            notify("repeats_hidden", _REPEATS_HIDDEN, severity="info")

    def _pass_on(self, lines: list[tuple[int, str]]) -> None:
        for site, line in lines:
            self._view.forward(f"{site} | {line}")
