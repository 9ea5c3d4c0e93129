"""The programs that are started for a run's workers and syncers."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.net.addresses import join_address

if TYPE_CHECKING:
    from gossamer.membership.protocol import Role


_RENDEZVOUS = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
"""Lets the processes that torchrun starts again not look for those that died (PyTorch 135712)."""


@dataclass(frozen=True)
class RecipeProgram:
    """`gossamer worker` or `gossamer syncer`, which ends when the process that starts it does.

    Args:
        arguments: after the role.
        log: the file for what it says on stderr; on stdout it tells events.
        threads: of torch.
    """

    is_own: ClassVar[bool] = False

    role: Role
    arguments: tuple[str, ...]
    log: Path
    threads: int = 1
    devices: str | None = None

    def command(self, host: str | None) -> list[str]:
        """Return the command line on this machine, where it listens at `host`, if that is given."""
        listen = [] if host is None else ["--listen", join_address(host, 0)]
        words = [sys.executable, "-m", "gossamer", self.role, *self.arguments, *listen]
        return [*words, "--tied"]

    def variables(self, host: str | None) -> dict[str, str]:
        """Return what its environment has beside this machine's."""
        return {"OMP_NUM_THREADS": str(self.threads), **_visible(self.devices)}


@dataclass(frozen=True)
class SiteProgram:
    """A program of the user's own that takes part by `gossamer.join`, such as a torchrun job.

    Args:
        words: its command line.
        directory: where it is run.
        placement: what `gossamer.join` finds in its environment.
        log: the file for all that it says.
    """

    is_own: ClassVar[bool] = True  # the user's, of which every line is for people

    words: tuple[str, ...]
    directory: Path
    placement: WorkerEnvironment
    log: Path
    devices: str | None = None

    def command(self, host: str | None) -> list[str]:
        return [sys.executable, "-m", "gossamer.launch.reaper", str(self.directory), *self.words]

    def variables(self, host: str | None) -> dict[str, str]:
        placed = self.placement if host is None else replace(self.placement, host=host)
        tools = str(Path(sys.executable).parent)  # with Gossamer's own `python` and `torchrun`
        search = os.pathsep.join([tools, *filter(None, [os.environ.get("PATH")])])
        said = placed.variables() | _visible(self.devices)
        return {"PATH": search, "PYTHONUNBUFFERED": "1", _RENDEZVOUS: "1", **said}


Program = RecipeProgram | SiteProgram
"""One process to start. It is sent to the machine where that shall be."""


def _visible(devices: str | None) -> dict[str, str]:
    return {} if devices is None else {"CUDA_VISIBLE_DEVICES": devices}
