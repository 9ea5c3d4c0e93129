"""The coordinator's copies of the sites' small `state=`, for a site without a recent checkpoint.

Each is a file beside the store, in the layout of a checkpoint's `user.safetensors`. It stays for as
long as the run can go back to its round.
"""

from __future__ import annotations

import re
from pathlib import Path

from gossamer.membership.lineage import is_abandoned
from gossamer.membership.state_machine import Membership
from gossamer.notices import notify_once
from gossamer.utils.files import write_atomically

_NAME = re.compile(r"(\d+)-(\d+)\.safetensors")  # generation and round
_NEWEST_KEPT = 4  # reports of checkpoints lag


def copies_folder(store: Path) -> Path:
    """Return the folder of the copies beside a store."""
    return Path(f"{store}.states")


class StateCopies:
    """The copies of one worker, as of the membership's present state; usable in another thread."""

    def __init__(self, store: Path, membership: Membership, worker: int) -> None:
        self._folder = copies_folder(store) / membership.run_id / str(worker)
        self._generation = membership.generation
        self._rollbacks = membership.rollbacks
        self._saved = [series.rounds for seat in membership.seats for series in seat.kept]
        self._plan = membership.checkpoints

    def keep(self, round_index: int, content: bytes) -> None:
        """Store a copy, and remove those that are outdated."""
        own = self._generation, round_index
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            write_atomically(self._folder / "{}-{}.safetensors".format(*own), content)
            copies = self._newest_first()
            due = [key for key, _ in copies if self._plan.is_due(key[1])][:1]  # may be unwritten
            for age, (key, path) in enumerate(copies):
                is_saved = key in due or any(key[1] in rounds for rounds in self._saved)
                is_needed = age < _NEWEST_KEPT or is_saved
                if key != own and (key[1] >= round_index or not is_needed):
                    path.unlink(missing_ok=True)
        except OSError as error:
            text = f"{self._folder} cannot keep a copy of the site's `state=`: {error.strerror}"
            notify_once("state_not_copied", text)

    def find(self, round_index: int | None, after: int = -1) -> bytes:
        """Return the newest copy up to a round, or of any; empty unless it is after `after`."""
        undone = [back for back in self._rollbacks if not back.skip_data]
        for key, path in self._newest_first():
            is_skipped = is_abandoned(self._rollbacks, *key)
            is_in_time = round_index is None or key[1] <= round_index or is_skipped
            if is_in_time and not is_abandoned(undone, *key):
                try:
                    return path.read_bytes() if key[1] > after else b""
                except OSError as error:
                    notify_once("state_not_copied", f"{path} cannot be read: {error.strerror}")
        return b""

    def _newest_first(self) -> list[tuple[tuple[int, int], Path]]:
        named = ((_NAME.fullmatch(path.name), path) for path in self._folder.glob("*"))
        return sorted((((int(n[1]), int(n[2])), path) for n, path in named if n), reverse=True)
