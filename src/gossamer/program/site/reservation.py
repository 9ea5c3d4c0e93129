"""A site's worker index and the run's settings, which the coordinator gives on first use."""

import multiprocessing
import socket
from collections.abc import Callable, Mapping
from typing import Any, cast

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.coordinator.reservations import reserve_index
from gossamer.cluster.model.selection import read_label
from gossamer.cluster.net.certs import Credentials, own_credentials
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.run_files import worker_folder
from gossamer.errors import ConfigError, Interrupted
from gossamer.methods.base import Method
from gossamer.program.options import (
    Options,
    ask_coordinator,
    check_method,
    check_takes_programs,
)
from gossamer.program.ranks.site import Site
from gossamer.program.site import declaring
from gossamer.runtime.membership.protocol import (
    Declaration,
    Declared,
    Reserved,
    RunSettings,
)


class Reservation:
    """Holds a site's place in a run until its worker joins."""

    credentials: Credentials | None  # on rank 0, once the index is reserved
    _settings: RunSettings

    def __init__(self, method: Method, options: Options, site: Site) -> None:
        self._method = method
        self._options = options
        self._site = site
        self._reserved: Reserved | None = None
        self.holder: socket.socket | None = None  # reserves the index while it is open

    def reserved(self) -> Reserved:
        """Return this worker's reserved index; all ranks must make the first call together."""
        if self._reserved is None:
            _check_not_imported_again()
            reserved = ask_coordinator(self._options, self._site, self._reserve, Reserved)
            settings = self._site.broadcast(lambda: self._settings.model_dump(mode="json"))
            self._settings = RunSettings.model_validate(settings, strict=False)
            self._reserved = reserved
        return self._reserved

    def settings(self) -> RunSettings:
        """Return the run's settings, which come with the reservation."""
        self.reserved()
        return self._settings

    def declare(self, declaration: Declaration) -> Declared:
        """Tell the coordinator about the program, and wait for the other sites."""
        try:
            return declaring.declare(declaration, self._options, self._site)
        except ConfigError, Interrupted:
            self.release()  # a corrected attempt needs it
            raise

    def adopt(self, settings: RunSettings) -> None:
        """Take the settings that follow from the sites' agreed length."""
        self._settings = settings

    def release(self) -> None:
        """Give the index back; the next use reserves one again."""
        if self.holder is not None:
            self.holder.close()
        self._reserved = None
        self.holder = None

    def ask_checkpoint[T](self, read: Callable[[Mapping[str, Any]], T], *, default: T) -> T:
        """Return what `read` finds in the metadata of one of the run's checkpoints.

        Returns `default` if there is none. All ranks must call this together.
        """
        folder = self._options.folder
        worker = self.reserved().worker

        def look() -> dict[str, T]:
            homes = []
            if folder:
                homes = [worker_folder(Home.of(folder).folder, n) for n in (worker, 0)]
            saved = (checkpoint for home in homes for checkpoint in complete(home).values())
            label = next(filter(None, map(read_label, saved)), None)
            return {"found": read(label) if label else default}

        return cast(T, self._site.broadcast(look)["found"])

    async def _reserve(self, client: Client) -> Reserved:
        """Fetch the run's settings, and reserve a worker index until `holder` is closed."""
        options = self._options
        index, self.credentials = own_credentials(options.certificates, options.worker)
        self._settings = await client.settings()
        check_takes_programs(self._settings, options.address)
        check_method(self._method, None, self._settings.rejoin_moments)
        reserved, self.holder = await reserve_index(
            client, listen=options.listen, advertise=options.advertise, worker=index
        )
        return reserved


def _check_not_imported_again() -> None:
    """Raise `ConfigError` in a process of `multiprocessing` that is importing the program."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise ConfigError(
            "a process that the program has started, such as a DataLoader's, runs its file again "
            'and would join the run too; put the training under `if __name__ == "__main__":`'
        )
