"""One start of a run over SSH: what a launch, a resume or a move does until the nodes can run."""

import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from gossamer.core.process.gc_tuning import large_imports
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError
from gossamer.launch.ssh import keys
from gossamer.launch.ssh.census import Census
from gossamer.launch.ssh.connection.node import Node, nodes_of
from gossamer.launch.ssh.fetching import results
from gossamer.launch.ssh.host import storage
from gossamer.launch.ssh.host.processes import State
from gossamer.launch.ssh.host_watch import is_coordinator_reached, is_syncer_alive
from gossamer.launch.ssh.options import record_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.starting import growth, startup
from gossamer.launch.ssh.supplies import provision
from gossamer.notices import notify
from gossamer.report import bill

_SETTINGS = ("recipe", "method", "rounds")  # the options that go to `prepare_run`

Tell = Callable[[str], None]
"""Takes a line of the command's own output, which is no notice about the run."""


class Ready(NamedTuple):
    """A run's folder, all of its nodes, and those of them that the launcher has to start.

    Args:
        is_over: the run has finished, and has no coordinator to follow.
    """

    folder: Path
    nodes: list[Node]
    unstarted: list[Node]
    is_over: bool = False


class Start:
    """Makes a run ready with the user's options and --set `changes`. Raises `ConfigError`."""

    def __init__(self, given: dict[str, Any], changes: list[str]) -> None:
        self._given = given
        self._changes = changes
        self._settings = {name: given[name] for name in _SETTINGS if name in given}
        self._nodes: list[Node] = []

    def close(self) -> None:
        """End the connections that it has opened."""
        for node in self._nodes:
            node.close()

    def begin(self, record: HostsRecord) -> Ready:
        """Supply the hosts of a new run."""
        began_s = time.time()
        source = provision.current_of(record)
        self._nodes = nodes_of(record)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(_import_preparation)  # while this thread waits for the hosts
            startup.check_hosts(self._nodes)
            address = startup.find_address(self._nodes)
        folder = self._new_folder(record)
        bill.begin(folder, len(record.hosts), began_s)
        return self._supply(folder, address, source, former=[])

    def resume(self, folder: Path, census: Census, tell: Tell) -> Ready:
        """Show a run, change its sites, or start it again, as its state demands."""
        kept = census.record
        record = record_of(self._given, kept)
        is_changed = self._changes_more_than_hosts(kept)
        state = _state_of(folder, census, record)
        if state == "running":
            if is_changed:
                raise growth.refusal(folder, kept)
            keys.folder_of(folder)  # without which it could not follow the hosts' changes
            if "hosts" in self._given:
                new = growth.change_hosts(folder, census, record.hosts)
            else:
                new = growth.take_back(folder, census)
            kept.write(folder)
            return Ready(folder, census.nodes, unstarted=new)
        if state == "finished" and not is_changed and not kept.is_fetched:
            kept.write(folder)
            is_over = not census.nodes[0].is_connected
            return Ready(folder, census.nodes, unstarted=[], is_over=is_over)
        if state == "finished" and not is_changed and not kept.was_stopped:
            raise ConfigError(
                f"the run in {folder} has finished; to train on, give more --rounds if it "
                f"has a recipe or began with that option; or lengthen the program's loop, and let "
                f"the run take your current code: {gossamer_command('stop', folder)}"
            )
        if state == "stopped":  # perhaps while no launcher was there
            kept.was_stopped = True
        has_crashed = state in ("killed", "failed") and _may_have_trained(census)
        # An added site's index lies beyond all syncers', so a plan up to it would be mostly vacant.
        added = [index for index in (*kept.indices, *kept.away) if index >= kept.workers]
        keeps_added_site = kept.moves_fragments and any(i in record.indices for i in added)
        if has_crashed or keeps_added_site:
            growth.keep_plan(folder, record, kept)
        return self._restart(folder, census, record, state, tell)

    def _changes_more_than_hosts(self, kept: HostsRecord) -> bool:
        others = {k: v for k, v in self._given.items() if k not in ("hosts", "workers")}
        spreads_anew = "spread_syncers" in others and not kept.spread_syncers
        has_new_settings = bool(self._settings or self._changes) or spreads_anew
        return has_new_settings or record_of(others, kept) != kept

    def _restart(
        self, folder: Path, census: Census, record: HostsRecord, state: State, tell: Tell
    ) -> Ready:
        kept = census.record
        has_named_hosts = "hosts" in self._given
        if not has_named_hosts:
            _keep_usable_hosts(folder, census, record)
        source = _donor(folder, census, record, tell) or provision.current_of(record)
        is_off_lost_host = state == "killed" and _is_move(census, record)
        results.end_bill(folder, census.connected)
        bill.enter(folder, "moving" if is_off_lost_host else "setup", len(record.hosts))
        self._nodes = nodes_of(record)
        startup.check_hosts(self._nodes)
        startup.take_over(folder, self._nodes, census, has_crashed=state == "killed")
        if has_named_hosts or record.first_host == kept.first_host:
            address = startup.find_address(self._nodes)
        else:
            record.forget_first_host(self._given)
            address = startup.choose_first_host(self._nodes)
        if _is_move(census, record):
            record.moves += 1
        if record.first_host != kept.first_host:
            way = f"from {kept.first_host} to {record.first_host}"
            key = ", and the tunnel's key with them" if record.route else ""
            notify("coordinator_moves", f"moving the coordinator and any syncer {way}{key}")
        return self._supply(folder, address, source, census.nodes)

    def _supply(
        self, folder: Path, address: str, source: provision.Current | Node, former: list[Node]
    ) -> Ready:
        from gossamer.launch.sites.preparation import prepare_run  # only now, as it imports PyTorch

        record = self._nodes[0].record
        with keys.preparing(folder) as (place, run):
            prepared = prepare_run(
                place,
                self._settings | {"workers": record.workers},
                self._changes,
                coordinator=address,
                bucket=record.bucket,
                spreads_syncers="spread_syncers" in self._given,
                vacant_sites=[site for site in record.vacant_sites if site < record.needed_syncers],
                num_hosts=len({host.name for host in record.hosts}),
                over_ssh=run,
            )
        record.take_over = keys.former_owner(folder)
        if not former:  # a resume keeps it, also if the coordinator's file is written again
            record.moves_fragments = prepared.moves_fragments
        record.remote = record.remote or f"{_project_of(record)}/{prepared.written[0].run}"
        record.deadline_s = prepared.deadline_s
        record.spread_syncers = prepared.spread_syncers
        record.first_syncers = prepared.coordinator_syncers
        record.has_model_here = False
        record.is_fetched = False
        startup.supply(folder, source, self._nodes, former)
        return Ready(folder, self._nodes, unstarted=self._nodes)

    def _new_folder(self, record: HostsRecord) -> Path:
        from gossamer.report.run_folder import claim_folder, claim_next

        if "out" not in self._given:
            return claim_next(_project_of(record))
        folder = Path(self._given["out"])
        claim_folder(folder)
        return folder


def _import_preparation() -> None:
    with large_imports():
        import_module("gossamer.launch.sites.preparation")


def _project_of(record: HostsRecord) -> str:
    return re.sub(r"\W+", "-", record.directory.name, flags=re.ASCII).strip("-") or "run"


def _state_of(folder: Path, census: Census, wanted: HostsRecord) -> State:
    """Return the state of a whole run; it is "killed" if it lacks a part that it needs."""
    first, *sites = census.nodes
    kept = census.record
    if kept.is_restarting:
        return "killed"
    if kept.is_fetched:  # also if a first host that missed the end has returned
        return "finished"
    if first.is_connected:
        state = first.state()
        if state != "running":
            return "finished" if results.has_finished([first]) else state
        if kept.was_stopped:  # by a command that could not reach the first host
            return "stopped"
        return "killed" if _lacks_syncer(census) else "running"
    is_first_wanted = any(host.name == first.host for host in wanted.hosts)
    if is_first_wanted and not kept.was_stopped and is_coordinator_reached(folder, sites):
        return "running"
    results.await_finished_programs(census.connected)
    if results.has_finished(census.connected):
        return "finished"
    return "killed"


def _is_move(census: Census, record: HostsRecord) -> bool:
    """Return whether a restart leaves a coordinator or a syncer behind, which may still run."""
    kept = census.record
    hosts = {None: record.first_host} | {index: host.name for index, host in record.sites.items()}
    servers = [node for node in census.nodes if node.index in (None, *kept.spread_sites)]
    return any(not node.is_connected or hosts.get(node.index) != node.host for node in servers)


def _may_have_trained(census: Census) -> bool:
    if census.connected != census.nodes:
        return True
    return any(node.call(storage.model_labels) for node in census.nodes)


def _lacks_syncer(census: Census) -> bool:
    """Return whether a spread syncer is lost both to the launcher and to the coordinator."""
    reached = [node.index for node in census.connected]
    absent = [index for index in census.record.spread_sites if index not in reached]
    return any(is_syncer_alive(census.nodes[0], index) is False for index in absent)


def _keep_usable_hosts(folder: Path, census: Census, record: HostsRecord) -> None:
    """Let a run go on with those of its hosts that answer. Raises `ConfigError` without any."""
    sites = record.sites | record.away
    usable = [index for index, host in sites.items() if census.is_usable(host.name)]
    left_out = dict.fromkeys(host.name for index, host in sites.items() if index not in usable)
    troubles = [census.trouble_of(host) for host in left_out]
    if not usable:
        command = gossamer_command("launch", "--resume", folder, "--hosts", "A,B")
        raise ConfigError(f"{'; '.join(troubles)}. If you have other hosts now: {command}")
    for trouble in troubles:
        notify("host_left_out", f"{trouble}. The run goes on without it until it is back")
    record.keep_sites(usable)


def _donor(folder: Path, census: Census, record: HostsRecord, tell: Tell) -> Node | None:
    """Return a site with the code that the run keeps; None if it takes this machine's."""
    if census.record.was_stopped:
        return None
    donor = startup.donor_among(census.nodes)
    if donor is None:
        tell("no host has the run's code, so it takes your current code and data")
        return None
    stop = gossamer_command("stop", folder)
    if record.data != census.record.data:
        raise ConfigError(f"--data: a run that nobody has stopped keeps its data; first: {stop}")
    tell(f"nobody has stopped the run, so it keeps its code and data; for new ones: {stop}")
    return donor
