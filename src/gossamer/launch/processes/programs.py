"""The command line and the environment of one process that a supervisor starts."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from gossamer.cluster.environment import REAPER, SITE_MARK, WorkerEnvironment
from gossamer.cluster.net.addresses import join_address
from gossamer.cluster.outcome import LAUNCHED_VARIABLE, OUTCOME_VARIABLE
from gossamer.cluster.program_fingerprint import PROGRAM_VARIABLE, of_command
from gossamer.core.process.signals import GRACE_VARIABLE, UNLIMITED
from gossamer.launch import attached
from gossamer.launch.processes.rank_launchers import with_free_port
from gossamer.notices import (
    CONSOLE_VARIABLE,
    DETAIL_CODES_VARIABLE,
    DETAILS_VARIABLE,
    hides_details,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from gossamer.runtime.membership.protocol import ProgramFingerprint

ATTACHED = Path(attached.__file__).parent
NOT_ATTACHED = (
    "--attach needs a program that calls `train()` of a Hugging Face Trainer and lets it finish, "
    "in a Python that gets PYTHONPATH (no -I or -E); other programs call `gm.join` themselves"
)
_RENDEZVOUS = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
"""Lets the processes that torchrun starts again not look for those that died (PyTorch 135712)."""


@dataclass(frozen=True)
class Program:
    """A process to start: one of Gossamer's commands, or a user's program such as a torchrun job.

    It is sent to the machine that runs it.

    Args:
        words: its command line.
        directory: where it is run.
        environment: what `gossamer.join` finds in its environment.
        log: the file for its stdout and stderr.
        outcome: the file in which it says how it has ended; see `cluster.outcome`.
        name: such as "worker 0".
        devices, threads: its CUDA_VISIBLE_DEVICES and PyTorch's threads; None: unchanged.
        is_local: a local launch starts it, on one node, and waits for it to save after SIGTERM.
        is_tied: a `gossamer worker` or `syncer` whose stdout carries its events, and which needs no
            reaper to end with its supervisor.
        attaches: its Hugging Face Trainer joins without an edit.
        is_quiet: its routine notices go only to `log`; by default as in the launching process.
        routine_codes: further notices that then count as routine.
        fingerprint: returns that of `words` and `directory`, as of now.
    """

    words: tuple[str, ...]
    directory: Path
    environment: WorkerEnvironment
    log: Path
    outcome: Path
    name: str = ""
    devices: str | None = None
    threads: int | None = None
    is_local: bool = False
    is_tied: bool = False
    attaches: bool = False
    is_quiet: bool = field(default_factory=hides_details)
    routine_codes: tuple[str, ...] = ()
    fingerprint: Callable[[Sequence[str], Path], ProgramFingerprint] = of_command

    def at(self, host: str) -> Program:
        """Return the program as it runs on a node that the others reach at `host`."""
        if self.is_tied:  # the last --listen counts
            return replace(self, words=(*self.words, f"--listen={join_address(host, 0)}"))
        return replace(self, environment=replace(self.environment, host=host))

    def command(self) -> list[str]:
        """Return the command line on this machine."""
        if self.is_tied:
            return [sys.executable, *self.words[1:], "--tied"]
        words = with_free_port(self.words, is_one_node=self.is_local)
        return [sys.executable, "-m", REAPER, str(self.directory), *words]

    def variables(self) -> dict[str, str]:
        """Return the variables to add to this machine's environment."""
        settings = {OUTCOME_VARIABLE: str(self.outcome)}
        if self.devices is not None:
            settings["CUDA_VISIBLE_DEVICES"] = self.devices
        if self.threads is not None:
            settings["OMP_NUM_THREADS"] = str(self.threads)
        if self.is_local:
            settings[LAUNCHED_VARIABLE] = "1"
            settings[GRACE_VARIABLE] = os.environ.get(GRACE_VARIABLE, UNLIMITED)
        if self.is_quiet and self.routine_codes:
            inherited = os.environ.get(DETAIL_CODES_VARIABLE, "").split()
            settings[DETAIL_CODES_VARIABLE] = " ".join([*inherited, *self.routine_codes])
        if self.is_tied:
            return settings | {DETAILS_VARIABLE: ""}  # its stderr is its log
        return settings | self._behind_reaper()

    def _behind_reaper(self) -> dict[str, str]:
        tools = str(Path(sys.executable).parent)  # with Gossamer's own `python` and `torchrun`
        search = os.pathsep.join([tools, *filter(None, [os.environ.get("PATH")])])
        settings = self.environment.variables() | {SITE_MARK: "1", CONSOLE_VARIABLE: "1"}
        settings[DETAILS_VARIABLE] = str(self.log) if self.is_quiet else ""
        if self.environment.worker is not None:
            program = self.fingerprint(self.words, self.directory)
            settings[PROGRAM_VARIABLE] = program.model_dump_json()
        if self.attaches:
            folders = [str(ATTACHED), os.environ.get("PYTHONPATH")]
            settings["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
        return {"PATH": search, "PYTHONUNBUFFERED": "1", _RENDEZVOUS: "1", **settings}
