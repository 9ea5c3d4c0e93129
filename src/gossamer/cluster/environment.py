"""The environment variables that tell a launched program which worker of which run it is."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from gossamer.errors import ConfigError

PREFIX = "GOSSAMER_"


@dataclass(frozen=True)
class WorkerEnvironment:
    """The launcher's settings for one worker; None for those that are not given.

    Args:
        coordinator: its address, HOST:PORT.
        worker: the index.
        host: the name or address of this machine that the others reach.
        folder: for checkpoints and results.
        certificates: folder of this worker's certificate.
    """

    coordinator: str | None = None
    worker: int | None = None
    host: str | None = None
    folder: Path | None = None
    certificates: Path | None = None

    def variables(self) -> dict[str, str]:
        """Return these as environment variables: GOSSAMER_COORDINATOR, GOSSAMER_WORKER, ..."""
        given = {name: value for name, value in vars(self).items() if value is not None}
        return {PREFIX + name.upper(): str(value) for name, value in given.items()}

    def check_alone(self, environment: Mapping[str, str]) -> None:
        """Raise `ConfigError` if torchrun has started several processes for one worker index.

        All would ask for that index, and the first one would wait for the others in its first step.
        """
        if self.worker is not None and environment.get("RANK", "0") != "0":
            raise ConfigError(
                f"torchrun has started {environment.get('WORLD_SIZE', 'several')} processes for "
                f"worker {self.worker}: give `gm.join(..., site=GROUP)` on each, with the process "
                f"group that trains the model"
            )

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> WorkerEnvironment:
        """Parse the environment variables. Raises `ConfigError` if the index is not a number."""
        given = {name: environment.get(PREFIX + name.upper()) or None for name in vars(cls())}
        worker = given["worker"]
        folder = given["folder"]
        certificates = given["certificates"]
        if worker is not None and not (worker.isascii() and worker.isdigit()):
            raise ConfigError(f"{PREFIX}WORKER: an index from 0 on, got {worker!r}")
        return cls(
            coordinator=given["coordinator"],
            worker=None if worker is None else int(worker),
            host=given["host"],
            folder=None if folder is None else Path(folder),
            certificates=None if certificates is None else Path(certificates),
        )
