"""The fingerprints of the sites' programs, compared between sites and with the run's earlier ones.

A mended program cannot be told from the next experiment, nor a site's own code from a stale copy.
So the user has to say which it is.
"""

from collections.abc import Mapping
from typing import Any, NoReturn

from gossamer.cluster.program_fingerprint import (
    NEW_RUN,
    changed_message,
    changes_since,
    differing_files,
    is_code,
    is_code_or_settings,
)
from gossamer.notices import notify
from gossamer.printing import with_machine
from gossamer.runtime.membership.protocol import Declaration, ProgramFingerprint, Stage
from gossamer.runtime.membership.spec import PROGRAM_CHANGED, EventRefused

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

    def admit(
        self,
        site: Declaration,
        *,
        is_finished: bool,
        wants_new_run: bool,
        has_trained: bool = False,
    ) -> str:
        """Record a site's program, and return a line if it has changed.

        Raises `EventRefused` for a changed one that needs a new run, or its user's word.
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
            if is_finished:
                _refuse(site, changed_message(changes), PROGRAM_CHANGED)
            _refuse(site, text)
        is_excused = site.program.may_continue or (
            site.program.may_differ and site.worker not in earlier
        )
        edits = changes_since(earlier, site.worker, site.program, is_code_or_settings)
        if edits and has_trained and not is_excused:
            _refuse(
                site,
                f"the run has trained with another program (changed: {edits}). To continue it "
                f"with this one, add --resume to this site's `gossamer start`; to train from the "
                f"beginning, begin a new run with {NEW_RUN}",
            )
        if not is_finished:
            self.by_site.pop(site.worker, None)
            self.by_site = dict([*self.by_site.items(), (site.worker, site.program)][-_SITES_KEPT:])
        if not changes or site.worker not in earlier:
            return ""
        return (
            f"worker {site.worker} has a changed program ({changes}), and continues from the run's "
            f"model; to train from the beginning, start a new run with {NEW_RUN}"
        )

    def compare(self, site: Declaration, others: Mapping[int, Declaration | None]) -> str:
        """Return a warning if a site's files differ from those of another site.

        Raises `EventRefused` if their code differs, and neither is meant to have its own.

        Args:
            others: the sites that are about to join, and with None those that train.
        """
        if site.stage == Stage.PROGRAM:
            self._without_length.add(site.worker)
        others = {**dict.fromkeys(self._without_length), **others}
        known = {w: other.program if other else self.by_site.get(w) for w, other in others.items()}
        known[site.worker] = site.program
        warning = ""
        for worker in sorted(known):
            low, high = sorted((worker, site.worker))
            one, other = known[low], known[high]
            if not (one and other and (names := differing_files(one, other))):
                continue
            text = (
                f"the program of {with_machine(f'worker {high}', other.machine)} differs from that "
                f"of {with_machine(f'worker {low}', one.machine)} in {', '.join(names[:8])}. "
                f"Unless that is intended, copy the current files to all sites, and start them "
                f"again"
            )
            if any(map(is_code, names)) and not (one.may_differ or other.may_differ):
                self._without_length.discard(site.worker)
                _refuse(site, f"{text}; if it is, add --own-code to this site's `gossamer start`")
            warning = warning or text
        return warning


def _refuse(site: Declaration, text: str, code: str = "program") -> NoReturn:
    notify("process_refused", f"worker {site.worker} is refused: {text}")
    raise EventRefused(code, text, permanent=True)
