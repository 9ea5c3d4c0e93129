"""The environment variables that tell a launched program which worker of which run it is."""

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossamer.cluster.net.link_options import LinkOptions
from gossamer.core.redaction import COPIED_TO, below
from gossamer.errors import ConfigError

PREFIX = "GOSSAMER_"
REAPER = "gossamer.launch.processes.reaper"  # the module through which a launcher starts a program
SITE_MARK = "PYTHON_GOSSAMER_SITE"  # over ssh, `deepspeed` passes on PYTHON* but not GOSSAMER_*
_OF_ONE_RUN = ("COORDINATOR", "WORKER", "HOST", "FOLDER", "CERTIFICATES", "LISTEN", "OUTCOME")


@dataclass(frozen=True)
class WorkerEnvironment(LinkOptions):
    """The launcher's settings for one worker; None for those that are not given.

    Args:
        coordinator: its address, HOST:PORT.
        worker: the index.
        host: the name or address of this machine that the others reach.
        folder: the folder for checkpoints and results; a string is a URL.
        certificates: folder of this worker's certificate.
        run_stamp: of a run that --new-run has begun; its subfolder in a program's own folder.
        trial: set in a trial of `gossamer plan`, which must leave nothing in such a folder.
    """

    coordinator: str | None = None
    worker: int | None = None
    host: str | None = None
    folder: Path | str | None = None
    certificates: Path | None = None
    run_stamp: str | None = None
    trial: str | None = None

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
                f"group that trains the model, or call `dist.init_process_group` before `gm.join` "
                f"(Hugging Face's TrainingArguments do that)"
            )

    def folder_for(self, own: Path | str | None) -> Path | str | None:
        """Return the folder of a program that may name its own, which keeps the run's bucket."""
        _, has_bucket, bucket = str(self.folder).partition(COPIED_TO)
        if own is None or self.trial:
            return self.folder
        if self.run_stamp and str(own) != str(self.folder):
            own = below(str(own), self.run_stamp)
        return f"{own}{COPIED_TO}{bucket}" if has_bucket and "://" not in str(own) else own

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> WorkerEnvironment:
        """Parse the environment variables. Raises `ConfigError` for an invalid number."""
        given = {name: environment.get(PREFIX + name.upper()) or None for name in vars(cls())}
        folder = given["folder"]
        certificates = given["certificates"]
        parsed: dict[str, Any] = {
            **given,
            "worker": _number(given, "worker", "an index from 0 on"),
            "folder": folder if folder is None or "://" in folder else Path(folder),
            "certificates": None if certificates is None else Path(certificates),
            "data_port": _number(given, "data_port", "a port number up to 65535"),
        }
        return cls(**parsed)


def sign_of_launcher(environment: Mapping[str, str]) -> str | None:
    """Return what shows that this process is meant to be a site: a variable, or an ancestor."""
    for name in _OF_ONE_RUN:
        if PREFIX + name in environment:
            return f"{PREFIX}{name} is set"
    started = "`gossamer start` or `gossamer launch` has started it"
    if SITE_MARK in environment:
        return started
    pid = os.getppid()
    with suppress(OSError):  # other systems than Linux, or a hidden process
        while pid:
            process = Path("/proc", str(pid))
            if REAPER.encode() in (process / "cmdline").read_bytes().split(b"\0"):
                return started
            pid = int((process / "stat").read_bytes().rpartition(b")")[2].split()[1])
    return None


def _number(given: Mapping[str, str | None], name: str, allowed: str) -> int | None:
    text = given[name]
    if text is not None and not (text.isascii() and text.isdigit()):
        raise ConfigError(f"{PREFIX}{name.upper()}: {allowed}, got {text!r}")
    return None if text is None else int(text)
