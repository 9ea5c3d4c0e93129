"""The owner of a run's URL: the keys of the run, and the coordinator that has started last.

A run is known by its certificate authority, as an empty machine has nothing else of it. Each
process looks at the owner before it uploads. That is no lock, which most storages lack: an upload
that has begun is completed.
"""

import uuid

from pydantic import BaseModel, ValidationError

from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.net.certs import Credentials
from gossamer.core.files.checkpoint_folders import check_version
from gossamer.errors import CheckpointError, CoordinatorReplaced, NotOwner

SCHEMA_VERSION = 1
OWNER = "owner.json"


class _Owner(BaseModel):
    schema_version: int = SCHEMA_VERSION
    run: str
    coordinator: str


class Claim:
    """A process's claim to its run's URL; `take_over` names a run that it may continue."""

    def __init__(self, credentials: Credentials | None, take_over: str | None = None) -> None:
        run = "local" if credentials is None else credentials.owner
        self._own = _Owner(run=run, coordinator=uuid.uuid4().hex)
        self._take_over = take_over
        self._is_written = False

    def check(self, remote: UrlStore) -> bool:
        """Return whether the URL has this claim. Raises `NotOwner` if it is closed to it."""
        owner = _read(remote)
        if owner is None or owner == self._own:
            return owner is not None
        if self._is_written:
            raise CoordinatorReplaced(
                f"another coordinator has taken over the run at {remote.shown}; this one writes "
                f"no more, and ends"
            )
        if owner.run not in (self._own.run, self._take_over):
            raise NotOwner(
                f"{remote.shown} belongs to a run with other keys ({owner.run}); give another URL. "
                f"To continue that run with these keys, stop it, and start this run's coordinator "
                f"with --take-over {owner.run}"
            )
        return False

    def hold(self, remote: UrlStore) -> None:
        """Make a coordinator the owner, unless it has been replaced. Raises as `check` does."""
        if not self.check(remote):
            remote.write(OWNER, self._own.model_dump_json().encode())
        self._is_written = True


def _read(remote: UrlStore) -> _Owner | None:
    if OWNER not in remote.names():  # nobody has claimed it yet
        return None
    location = f"{OWNER} at {remote.shown}"
    check_version(location, content := remote.read(OWNER), [SCHEMA_VERSION])
    try:
        return _Owner.model_validate_json(content)
    except ValidationError:
        raise CheckpointError(f"{location} is damaged; remove it") from None
