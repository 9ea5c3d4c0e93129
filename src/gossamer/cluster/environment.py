"""A worker's place in a run, which a launched program finds in its environment."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from gossamer.errors import ConfigError

PREFIX = "GOSSAMER_"


@dataclass(frozen=True)
class WorkerEnvironment:
    """A worker's place in a run. What is None was not said.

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
        """Return it as environment variables: GOSSAMER_COORDINATOR, GOSSAMER_WORKER, ..."""
        said = {name: value for name, value in vars(self).items() if value is not None}
        return {PREFIX + name.upper(): str(value) for name, value in said.items()}

    def check_alone(self, environment: Mapping[str, str]) -> None:
        """Raise `ConfigError` in a process that torchrun has started beside another in this place.

        Both would ask for it, and the first one would wait for the other in its first step.
        """
        if self.worker is not None and environment.get("RANK", "0") != "0":
            raise ConfigError(
                f"torchrun has started {environment.get('WORLD_SIZE', 'several')} processes for "
                f"worker {self.worker}: give `gm.join(..., site=GROUP)` on each, with the process "
                f"group that trains the model"
            )

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> WorkerEnvironment:
        """Return what the variables say. Raises `ConfigError` where the index is no number."""
        said = {name: environment.get(PREFIX + name.upper()) or None for name in vars(cls())}
        worker = said["worker"]
        folder = said["folder"]
        certificates = said["certificates"]
        if worker is not None and not (worker.isascii() and worker.isdigit()):
            raise ConfigError(f"{PREFIX}WORKER: an index from 0 on, got {worker!r}")
        return cls(
            coordinator=said["coordinator"],
            worker=None if worker is None else int(worker),
            host=said["host"],
            folder=None if folder is None else Path(folder),
            certificates=None if certificates is None else Path(certificates),
        )
