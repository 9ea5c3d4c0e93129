"""Who calls a coordinator: the checks of certificates, and the effects of their revocation."""

import asyncio
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from gossamer.cluster.coordinator.gate import certified_peer
from gossamer.cluster.coordinator.hosted_run import HostedRun
from gossamer.cluster.net.certs import (
    peer_id_of,
)
from gossamer.cluster.net.channels import caller_of
from gossamer.cluster.net.validity import REVOKED, expired
from gossamer.errors import ConfigError
from gossamer.notices import notify

CERTIFICATES_EVERY_S = 1.0  # between two checks of revocations and expiry dates


class Callers:
    """Admits the callers of a run's coordinator, and evicts those whose certificate is revoked."""

    def __init__(self, run: HostedRun) -> None:
        self._run = run

    def admit(self, context: Any, *, joins: bool = False) -> None:
        """Raise `EventRefused` for a caller whose certificate is revoked, or too old to join."""
        caller = caller_of(context)
        if caller is None:
            return
        self.revoke({caller.name: caller.edition})  # a replacement proves the revocation
        self._run.gate.check(caller)
        if joins:
            self._run.gate.check_dates(caller)

    def certified(self, context: Any, worker: int | None) -> int | None:
        """Return the index that a peer may use: the one in its certificate, where it has one."""
        run = self._run
        if run.credentials is None:
            return worker
        peer_id = certified_peer(context, worker, run.plan)
        caller = caller_of(context)
        if caller is not None:
            run.gate.note(caller)
        return peer_id

    def certificate_ends(self) -> dict[str, datetime]:
        """Return the expiry time of each certificate in use, by holder."""
        run = self._run
        gone = {run.name_of(r.worker) for r in run.membership.seats if not r.alive}
        return {name: end for name, end in run.gate.ends.items() if name not in gone}

    async def watch_certificates(self) -> None:
        """Apply the revocations in the folder of certificates, and warn of expiry, for ever."""
        run = self._run
        trouble = ""
        while True:
            try:
                self.revoke(await asyncio.to_thread(run.gate.listed))
                trouble = ""
            except ConfigError as error:  # perhaps only while it is being copied
                if str(error) != trouble:
                    notify("revocations_unreadable", f"{error}; earlier revocations still hold")
                trouble = str(error)
            run.expiry = expired(self.certificate_ends()) or ""
            for record in run.membership.seats:
                record.expiry = run.gate.expiry_of(run.name_of(record.worker)) or ""
            for message in run.gate.warnings():
                notify("certificate_expires", message)
            await asyncio.sleep(CERTIFICATES_EVERY_S)

    def revoke(self, editions: Mapping[str, int]) -> None:
        """Shut out the certificates before these editions, unless that was done before."""
        run = self._run
        if names := run.gate.revoke(editions):
            self.remove_holders(names)
            run.membership.revision += 1  # all processes get the new list
            run.commit()
            for name in names:
                text = f"the earlier certificates of {name} are revoked, and refused from now on"
                run.notices.notify("certificate_revoked", text)

    def remove_holders(self, names: Iterable[str]) -> None:
        """Evict the processes that joined under these names before their revocation."""
        run = self._run
        for name in names:
            peer_id = peer_id_of(name, run.plan.num_workers, run.plan.num_syncers)
            if peer_id is not None:
                run.reservations.end(peer_id)
                reason = "its certificate was revoked"
                run.membership.remove(peer_id, REVOKED, reason, run.clock.now())
