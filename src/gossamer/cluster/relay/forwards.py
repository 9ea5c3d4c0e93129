"""The SSH forwards between the hosts of `launch --tunnel`, as a process finds them.

`launch.ssh.host.site_tunnels` keeps them open, and lists them in a folder:

    MEMBER.control, MEMBER.bulk    the local address that leads to that member's gRPC server
    first-host                     the members on the coordinator's host
"""

import os
from dataclasses import dataclass
from pathlib import Path

FORWARDS_VARIABLE = "GOSSAMER_FORWARDS"


@dataclass(frozen=True)
class Forwards:
    """A folder of forwards, which come and go during a run; None: the run has no SSH tunnels."""

    folder: Path | None

    @classmethod
    def of_this_process(cls) -> Forwards:
        """Return those that the launcher has named."""
        folder = os.environ.get(FORWARDS_VARIABLE)
        return cls(Path(folder) if folder else None)

    def address_of(self, member: str, *, is_bulk: bool) -> str:
        """Return the local address that leads to a member's server; empty if none does."""
        return self._read(f"{member}.bulk" if is_bulk else f"{member}.control")

    def lead_to(self, member: str) -> bool:
        """Return whether both forwards to a member are open."""
        return all(self.address_of(member, is_bulk=is_bulk) for is_bulk in (False, True))

    def is_on_first_host(self, member: str) -> bool:
        """Return whether a member is known to share the coordinator's host."""
        return member in self._read("first-host").split()

    def _read(self, name: str) -> str:
        if self.folder is None:
            return ""
        try:
            return (self.folder / name).read_text("ascii")
        except OSError:  # the forward is closed, so the relay serves
            return ""
