"""The fingerprints of the sites' programs, compared between sites and with a finished run's."""

from collections.abc import Mapping
from typing import Any

from gossamer.cluster.program_fingerprint import (
    NEW_RUN,
    changed_message,
    changes_since,
    differing_files,
)
from gossamer.membership.protocol import Declaration, ProgramFingerprint, Stage
from gossamer.membership.spec import PROGRAM_CHANGED, EventRefused
from gossamer.notices import notify
from gossamer.printing import with_machine

_SITES_KEPT = 32  # the store is written at each change of the run


class Programs:
    """The program with which each site last began to train; `stored` is the coordinator's state."""

    def __init__(self, stored: Mapping[str, Any]) -> None:
        self.by_site = {
            int(site): ProgramFingerprint.model_validate(program, strict=False)
            for site, program in stored.get("programs", {}).items()
        }
        self._without_length: set[int] = set()  # sites that join without waiting for the others

    def dump(self) -> dict[str, Any]:
        """Return what the store keeps, as JSON."""
        return {str(site): kept.model_dump(mode="json") for site, kept in self.by_site.items()}

    def admit(self, site: Declaration, *, is_finished: bool, wants_new_run: bool) -> str:
        """Record a site's program, and return a line if it has changed.

        Raises `EventRefused` for a changed one that needs a new run.
        """
        assert site.program is not None
        earlier = ({site.worker: site.former_program} if site.former_program else {}) | self.by_site
        changes = changes_since(earlier, site.worker, site.program)
        if changes and (is_finished or wants_new_run):
            text = (
                f"an interrupted --new-run continues only with the same program (changed: "
                f"{changes}). Run `gossamer stop coordinator.json`; then {NEW_RUN} begins another "
                f"run, and without --new-run this one resumes"
            )
            text = changed_message(changes) if is_finished else text
            notify("process_refused", f"worker {site.worker} is refused: {text}")
            raise EventRefused(PROGRAM_CHANGED if is_finished else "program", text, permanent=True)
        if not is_finished:
            self.by_site.pop(site.worker, None)
            self.by_site = dict([*self.by_site.items(), (site.worker, site.program)][-_SITES_KEPT:])
        if not changes or site.worker not in earlier:
            return ""
        return (
            f"worker {site.worker} has a changed program ({changes}), and continues from the run's "
            f"model; to train from the beginning, start a new run with {NEW_RUN}"
        )

    def warning(self, site: Declaration, others: Mapping[int, Declaration | None]) -> str:
        """Return a line if a site's files differ from those of the first other site.

        Args:
            others: the sites that are about to join, and with None those that train.
        """
        if site.stage == Stage.PROGRAM:
            self._without_length.add(site.worker)
        others = {**dict.fromkeys(self._without_length), **others}
        known = {w: other.program if other else self.by_site.get(w) for w, other in others.items()}
        first = min((w for w in known if known[w] and w != site.worker), default=site.worker)
        known[site.worker] = site.program
        low, high = sorted((first, site.worker))
        one, other = known[low], known[high]
        assert one and other
        if not (names := ", ".join(differing_files(one, other)[:8])):
            return ""
        return (
            f"the program of {with_machine(f'worker {high}', other.machine)} differs from that of "
            f"{with_machine(f'worker {low}', one.machine)} in {names}. Unless that is intended, "
            f"copy the current files to all sites, and start them again"
        )
