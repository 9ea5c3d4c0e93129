"""The programs that are started for a run's workers and syncers."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from gossamer.cluster.environment import REAPER, SITE_MARK, WorkerEnvironment
from gossamer.cluster.net.addresses import join_address
from gossamer.cluster.outcome import OUTCOME_VARIABLE
from gossamer.cluster.program_fingerprint import PROGRAM_VARIABLE, of_command
from gossamer.core.process.signals import GRACE_VARIABLE, UNLIMITED
from gossamer.launch.rank_launchers import with_free_port
from gossamer.notices import (
    CONSOLE_VARIABLE,
    DETAIL_CODES_VARIABLE,
    DETAILS_VARIABLE,
    hides_details,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from gossamer.runtime.membership.protocol import ProgramFingerprint
    from gossamer.runtime.message_base import Role


NOT_ATTACHED = (
    "--attach needs a program that calls `train()` of a Hugging Face Trainer and lets it finish, "
    "in a Python that gets PYTHONPATH (no -I or -E); other programs call `gm.join` themselves"
)
_RENDEZVOUS = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
"""Lets the processes that torchrun starts again not look for those that died (PyTorch 135712)."""


@dataclass(frozen=True)
class RecipeProgram:
    """`gossamer worker` or `gossamer syncer`, which ends when the process that starts it does.

    Args:
        arguments: the arguments of the command, after the role.
        log: the file for its stderr; its stdout carries events.
        threads: number of PyTorch's threads.
        is_awaited: after SIGTERM, for as long as it takes to save its round.
    """

    is_own: ClassVar[bool] = False

    role: Role
    arguments: tuple[str, ...]
    log: Path
    threads: int = 1
    devices: str | None = None
    is_awaited: bool = False

    def command(self, host: str | None) -> list[str]:
        """Return the command line on this machine, where it listens at `host`, if that is given."""
        listen = [] if host is None else ["--listen", join_address(host, 0)]
        words = [sys.executable, "-m", "gossamer", self.role, *self.arguments, *listen]
        return [*words, "--tied"]

    def variables(self, host: str | None) -> dict[str, str]:
        """Return the variables to add to this machine's environment."""
        settings = {"OMP_NUM_THREADS": str(self.threads), DETAILS_VARIABLE: ""}  # stderr is its log
        return {**settings, **_visible(self.devices), **_grace(self)}


@dataclass(frozen=True)
class SiteProgram:
    """A program of the user's own that takes part by `gossamer.join`, such as a torchrun job.

    Args:
        words: its command line.
        directory: where it is run.
        environment: what `gossamer.join` finds in its environment.
        log: the file for its stdout and stderr.
        outcome: the file in which it says how it has ended; see `cluster.outcome`.
        is_awaited: see `RecipeProgram`.
        attaches: its Hugging Face Trainer joins without an edit.
        is_quiet: its routine notices go only to `log`; by default as in the launching process.
        routine_codes: further notices that then count as routine.
        fingerprint: returns that of `words` and `directory`, as of now.
    """

    is_own: ClassVar[bool] = True  # the user's program: its output is text, not events

    words: tuple[str, ...]
    directory: Path
    environment: WorkerEnvironment
    log: Path
    devices: str | None = None
    outcome: Path | None = None
    is_awaited: bool = False
    attaches: bool = False
    is_quiet: bool = field(default_factory=hides_details)
    routine_codes: tuple[str, ...] = ()
    fingerprint: Callable[[Sequence[str], Path], ProgramFingerprint] = of_command

    def command(self, host: str | None) -> list[str]:
        words = with_free_port(self.words, is_one_node=self.outcome is None)  # as under `launch`
        return [sys.executable, "-m", REAPER, str(self.directory), *words]

    def variables(self, host: str | None) -> dict[str, str]:
        placed = self.environment if host is None else replace(self.environment, host=host)
        tools = str(Path(sys.executable).parent)  # with Gossamer's own `python` and `torchrun`
        search = os.pathsep.join([tools, *filter(None, [os.environ.get("PATH")])])
        settings = placed.variables() | _visible(self.devices) | _grace(self) | {SITE_MARK: "1"}
        settings |= {} if self.outcome is None else {OUTCOME_VARIABLE: str(self.outcome)}
        settings[CONSOLE_VARIABLE] = "1"
        settings[DETAILS_VARIABLE] = str(self.log) if self.is_quiet else ""
        if self.is_quiet and self.routine_codes:
            inherited = os.environ.get(DETAIL_CODES_VARIABLE, "").split()
            settings[DETAIL_CODES_VARIABLE] = " ".join([*inherited, *self.routine_codes])
        if self.environment.worker is not None:
            program = self.fingerprint(self.words, self.directory)
            settings[PROGRAM_VARIABLE] = program.model_dump_json()
        if self.attaches:
            folders = [str(Path(__file__).with_name("attached")), os.environ.get("PYTHONPATH")]
            settings["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
        return {"PATH": search, "PYTHONUNBUFFERED": "1", _RENDEZVOUS: "1", **settings}


Program = RecipeProgram | SiteProgram
"""One process to start. It is sent to the host that runs it."""


def _grace(program: Program) -> dict[str, str]:
    is_unlimited = program.is_awaited and GRACE_VARIABLE not in os.environ
    return {GRACE_VARIABLE: UNLIMITED} if is_unlimited else {}


def _visible(devices: str | None) -> dict[str, str]:
    return {} if devices is None else {"CUDA_VISIBLE_DEVICES": devices}
