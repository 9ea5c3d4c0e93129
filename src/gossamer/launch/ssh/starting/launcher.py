"""Makes a run over SSH ready as the user asks, and again after each change of its hosts."""

import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError, GossamerError, Interrupted, RunFailed
from gossamer.launch.ssh import keys
from gossamer.launch.ssh.census import Census
from gossamer.launch.ssh.connection import login
from gossamer.launch.ssh.connection.login import LOCALHOST
from gossamer.launch.ssh.host_watch import Change
from gossamer.launch.ssh.options import record_of
from gossamer.launch.ssh.record import HostsRecord, refuse_removed
from gossamer.launch.ssh.run_lock import lock_run
from gossamer.launch.ssh.starting import growth
from gossamer.launch.ssh.starting.start import Ready, Start, Tell
from gossamer.launch.ssh.supplies import tools
from gossamer.notices import notify

OFFLINE_RETRY_S = 30.0


class Launcher:
    """Holds the logins to a run's hosts, and the run's lock from a decision until nodes run."""

    def __init__(self, tell: Tell) -> None:
        self._tell = tell
        self._logins = ExitStack()
        self._lock = ExitStack()

    def close(self) -> None:
        """End all connections, and let other commands change the run."""
        self._logins.close()
        self._lock.close()

    def unlock(self) -> None:
        """Let other commands change the run, once its nodes have started."""
        self._lock.close()

    def prepare(self, given: dict[str, Any], changes: list[str]) -> Ready:
        """Make the run ready as the user's options say. Raises `ConfigError`."""
        folder = Path(given["resume"]) if "resume" in given else None
        record = record_of(given, HostsRecord.read(folder) if folder else None)
        names = [host.name for host in record.hosts]
        self._tell(f"connecting to {', '.join(names)}")
        start = self._logins.enter_context(closing(Start(given, changes)))
        with login.asking_about_keys(names):
            if folder is None:
                return start.begin(record)
            refuse_removed(folder, record)
            census = self._census(folder, names)
            if "hosts" not in given:
                _refuse_move_while_offline(folder, census)
            return start.resume(folder, census, self._tell)

    def after(self, change: Change, followed: Ready) -> Ready:
        """Make a run ready again after a change of its hosts; its logs go on where they were."""
        folder = followed.folder
        offsets = {(node.host, node.name): node.offset for node in followed.nodes}
        try:
            ready = self._adapt(folder, followed.nodes[0].record, change)
        except GossamerError as error:
            error.add_note(f"continue with: {gossamer_command('launch', '--resume', folder)}")
            raise
        except KeyboardInterrupt:
            stop = gossamer_command("stop", folder)
            raise Interrupted(f"the run's hosts were changing; to end it: {stop}") from None
        for node in ready.nodes:
            node.offset = offsets.get((node.host, node.name))
        return ready

    def _census(self, folder: Path, names: list[str]) -> Census:
        self._lock.enter_context(lock_run(folder))
        keys.move_out(folder)
        census = Census(HostsRecord.read(folder), names, tools.connect)
        return self._logins.enter_context(closing(census))

    def _adapt(self, folder: Path, followed: HostsRecord, change: Change) -> Ready:
        """Return the run after a change. A move is repeated if further hosts are lost during it."""
        failure: GossamerError | None = None
        tried_without: set[str] = set()
        while True:
            self.close()
            census = self._census(folder, [])
            record = census.record
            has_ended = record.was_stopped or record.is_fetched
            if has_ended and (record.is_restarting or not census.nodes[0].is_connected):
                if not record.is_fetched:
                    raise Interrupted("the run was stopped")
                return Ready(folder, census.nodes, unstarted=[], is_over=True)
            if record.has_changed_since(followed):  # another launcher was quicker
                change = "outdated"
            if change != "lost" and not record.is_restarting:
                new = growth.take_back(folder, census) if change == "returned" else []
                record.write(folder)
                return Ready(folder, census.nodes, unstarted=new)
            if _seems_offline(census):
                failure = None
                self._pause()
                continue
            if failure and set(census.silent) == tried_without:
                raise RunFailed(f"the run could not move to its other hosts: {failure}")
            tried_without = set(census.silent)
            try:
                start = self._logins.enter_context(closing(Start({}, [])))
                return start.resume(folder, census, self._tell)
            except (ConfigError, RunFailed) as error:
                failure = error
                notify("move_failed", f"{error}. Asking the hosts again")

    def _pause(self) -> None:
        self.close()
        notify("host_unreachable", f"no host answers; trying again in {OFFLINE_RETRY_S:.0f} s")
        time.sleep(OFFLINE_RETRY_S)


def _refuse_move_while_offline(folder: Path, census: Census) -> None:
    """Raise `ConfigError` if only this machine's own site could witness the first host's loss."""
    if _seems_offline(census) and census.connected and not census.nodes[0].is_connected:
        command = gossamer_command("launch", "--resume", folder, "--hosts", LOCALHOST)
        raise ConfigError(
            f"{', '.join(census.silent)}: no answer, so this machine may be offline while the run "
            f"goes on; try again, or if those hosts are gone: {command}"
        )


def _seems_offline(census: Census) -> bool:
    remote_hosts = {node.host for node in census.nodes} - {LOCALHOST}
    return bool(remote_hosts) and remote_hosts <= set(census.silent)
