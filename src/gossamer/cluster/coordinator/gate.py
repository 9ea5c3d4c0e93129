"""The coordinator's knowledge of certificates: whose they are, and which are revoked or expire."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from gossamer.cluster.net.certs import Credentials, Identity, peer_id_of
from gossamer.cluster.net.channels import common_name_of
from gossamer.cluster.net.validity import (
    REVOKED,
    ExpiryNotes,
    expired,
    newer_editions,
    read_editions,
    why_revoked,
)
from gossamer.runtime.membership.spec import EventRefused, RunSpec


class Gate:
    """Decides which certificates of the run's authority are still accepted.

    Args:
        credentials: the coordinator's; with None nothing is ever revoked or expires.
        saved: what `dump` returned. The entries of other authorities are kept, but not applied.

    Attributes:
        editions: the valid edition of each name that was revoked.
    """

    def __init__(self, credentials: Credentials | None, saved: Mapping[str, Any] | None) -> None:
        self._credentials = credentials
        self._authority = "" if credentials is None else credentials.authority
        self._saved = dict(saved or {})
        self.editions: dict[str, int] = dict(self._saved.get(self._authority, {}))
        self._own_ends = {} if credentials is None else credentials.ends
        self._ends: dict[str, datetime] = {}  # of the certificates that processes have shown
        self._notes = ExpiryNotes()

    def dump(self) -> dict[str, Any]:
        """Return what has to be stored, as JSON: the editions by authority."""
        return {**self._saved, self._authority: self.editions} if self.editions else self._saved

    def listed(self) -> dict[str, int]:
        """Return the editions that the folder of certificates lists now. Raises `ConfigError`."""
        if self._credentials is None or self._credentials.folder is None:
            return {}
        return read_editions(self._credentials.folder, self._authority)

    def revoke(self, editions: Mapping[str, int]) -> list[str]:
        """Refuse certificates before these editions; return the names for which that is new."""
        newer = newer_editions(editions, self.editions)
        self.editions.update(newer)
        for name in newer:
            self._ends.pop(name, None)
        return sorted(newer)

    def check(self, identity: Identity) -> None:
        """Raise `EventRefused` for a revoked certificate."""
        if identity.edition < self.editions.get(identity.name, 0):
            raise EventRefused(REVOKED, why_revoked(identity.name), permanent=True)

    def note(self, identity: Identity) -> None:
        """Record when the certificate of a process that takes part expires."""
        self._ends[identity.name] = identity.end

    def check_dates(self, identity: Identity) -> None:
        """Raise `EventRefused` for an expired certificate, with which no peer can be reached."""
        if cause := expired({identity.name: identity.end}):
            raise EventRefused("expired", cause, permanent=True)

    def expiry_of(self, name: str) -> str | None:
        """Return the expiry that keeps a process from connecting; None if there is none."""
        own = {name: self._ends[name]} if name in self._ends else {}
        return expired({**self._own_ends, **own})

    def forget(self, name: str) -> None:
        """Forget the certificate of a process that is gone."""
        self._ends.pop(name, None)

    @property
    def ends(self) -> dict[str, datetime]:
        """Return the expiry time of each known certificate, by holder."""
        return {**self._own_ends, **self._ends}

    def warnings(self) -> list[str]:
        """Return the warnings of expiry that are due."""
        return self._notes.due(self.ends)


def certified_peer(context: Any, worker: int | None, plan: RunSpec) -> int:
    """Return the peer id in the caller's certificate; refuse it if `worker` names another."""
    name = common_name_of(context)
    peer_id = peer_id_of(name, plan.num_workers, plan.num_syncers)
    if peer_id is None or worker not in (None, peer_id):
        wanted = "a worker" if worker is None else plan.name_of(worker)
        raise EventRefused(
            "identity", f"the certificate of {name!r} is not that of {wanted}", permanent=True
        )
    return peer_id
