"""The lines of the sites' programs on the console of a local launch."""

import time
from collections.abc import Callable

from gossamer.launch.repeats import WAIT_S, RepeatFilter
from gossamer.notices import notify

_REPEATS_HIDDEN = (
    "the sites print alike, so only one's lines are shown, with all errors and all lines that "
    "differ; the rest is in worker-*/log.txt, and under --verbose"
)


class SiteLines:
    """Passes each site's lines to `show`, after its index.

    Args:
        hides_repeats: leaves out those that `RepeatFilter` does.
    """

    def __init__(self, show: Callable[[str], None], *, hides_repeats: bool) -> None:
        self._show = show
        self._repeats = RepeatFilter[int]() if hides_repeats else None
        self._has_explained = False

    def add(self, site: int, line: str, *, leads: bool, is_traceback: bool) -> None:
        """Take a line; `leads` as in `RepeatFilter.add`."""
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
            self._show(f"{site} | {line}")
