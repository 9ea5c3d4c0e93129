"""Shows a run over SSH to its end, by itself or by `gossamer stop`, and says what it has left.

The steps between the lines that it prints are in `launch.ssh.ending`.
"""

import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, redirect_stdout
from functools import partial
from pathlib import Path

from gossamer.cli.ending import note_results
from gossamer.cli.options import print_json
from gossamer.core.files.run_files import MODEL, SUMMARY
from gossamer.core.shell import gossamer_command, print_note
from gossamer.errors import GossamerError, Interrupted, RunFailed
from gossamer.launch.ssh import console, tunnels
from gossamer.launch.ssh.access import answering_hosts
from gossamer.launch.ssh.connection.node import Node
from gossamer.launch.ssh.ending import (
    export_model,
    fetch_early,
    fetch_with_best,
    fetched_status,
    has_crashed_after_run,
    how_to_continue,
    reached,
    wind_up,
)
from gossamer.launch.ssh.fetching import results
from gossamer.launch.ssh.fetching.download import FROM_OTHERS, billed
from gossamer.launch.ssh.fetching.user_files import FILES, EventFiles, fetch_outputs
from gossamer.launch.ssh.host import processes
from gossamer.launch.ssh.host.folders import LOG
from gossamer.launch.ssh.host.processes import FAILED
from gossamer.launch.ssh.host_watch import Change, HostWatch
from gossamer.launch.ssh.monitor import Monitor
from gossamer.launch.ssh.record import HostsRecord, refuse_removed
from gossamer.launch.ssh.run_lock import lock_run
from gossamer.launch.ssh.starting import startup
from gossamer.notices import notify
from gossamer.report import bill
from gossamer.runtime.membership.protocol import Status


def follow(
    folder: Path, nodes: list[Node], unstarted: list[Node], unlock: Callable[[], None] | None = None
) -> Change | None:
    """Start some nodes, show the run until it ends, and fetch its logs, model and other files.

    Returns a change of the run's hosts at once, as the run has not ended then.

    Args:
        unlock: releases the caller's lock on the run, once the nodes have started.
    """

    def begin() -> None:
        (folder / SUMMARY).unlink(missing_ok=True)
        if unstarted:
            bill.enter(folder, "running", len(nodes) - 1)
        startup.start(unstarted)
        tunnels.introduce(nodes)
        if unlock:
            unlock()
        print_note(f"the run (in {folder}) goes on if this machine disconnects; Ctrl-C stops it")

    watch = HostWatch(folder, nodes)
    monitor = Monitor(nodes, watch, after_loop=partial(fetch_early, folder, nodes))
    try:
        with closing(watch), closing(EventFiles(folder, nodes)):
            change = monitor.run(begin)
    except GossamerError as error:
        with lock_run(folder):
            wind_up(folder, reached(monitor), was_stopped=True)
            if nodes[0] in reached(monitor):
                _report_unfinished(folder, reached(monitor))
            if isinstance(error, Interrupted):
                _note_saved_round(reached(monitor))
        error.add_note(how_to_continue(folder))
        raise
    if change is None:
        with lock_run(folder):
            _fetch_finished(folder, monitor)
    return change


def _fetch_finished(folder: Path, monitor: Monitor) -> None:
    nodes = reached(monitor)
    finished = [site for site in nodes[1:] if monitor.states[site] == "finished"]
    failed = [site for site in nodes[1:] if monitor.states[site] in FAILED]
    try:
        with billed(folder, nodes) as download:
            fetch_with_best(folder, download)
            has_files = fetch_outputs(folder, finished or failed, download)
    except GossamerError as error:
        error.add_note(how_to_continue(folder))
        raise
    finally:
        wind_up(folder, download.nodes, was_stopped=not monitor.has_finished)
    _write_results(folder, is_finished=True, has_files=has_files)
    if not finished:  # the program may have failed on all hosts after its training
        monitor.raise_failure(nodes)
    monitor.raise_failure([site for site in failed if has_crashed_after_run(site)])


def fetch_without_coordinator(folder: Path, nodes: list[Node]) -> None:
    """Fetch the results of a run that had finished when its first host was lost."""
    print_note(f"the run has finished, and {nodes[0].host} is lost. {FROM_OTHERS}")
    sites = [node for node in nodes if node.is_connected]
    states = [site.state() for site in sites]
    wind_up(folder, sites, was_stopped=False)
    _fetch_ended(folder, sites)
    have_all_failed = all(state in FAILED for state in states)
    for site in sites:
        if have_all_failed or has_crashed_after_run(site):
            log = folder / site.name / LOG
            raise RunFailed(f"{site.label}: the program has failed after its training; see {log}")


def stop_on_hosts(folder: Path, *, json: bool) -> None:
    """Stop a run, wait for its end, and fetch its model; that of an ended run is only fetched."""
    refuse_removed(folder, HostsRecord.read(folder))
    with ExitStack() as stack:
        if json:
            stack.enter_context(redirect_stdout(sys.stderr))
        stack.enter_context(lock_run(folder))
        census = stack.enter_context(closing(answering_hosts(folder)))
        connected = census.connected
        last_round = _stop(census.nodes[0], connected)
        if census.silent:
            notify("host_unreachable", f"the run may still go on at {', '.join(census.silent)}")
        wind_up(folder, connected, was_stopped=True)
        has_model = _fetch_ended(folder, connected)
    if json:
        model = str(folder / MODEL) if has_model else None
        print_json({"round": last_round, "model": model})


def _stop(first: Node, nodes: list[Node]) -> int | None:
    """End the nodes that run; return the round that the coordinator has chosen for it, if any."""
    if not first.is_connected:
        results.await_finished_programs(nodes)
    running = [node for node in nodes if node.state() == "running"]
    if not running:
        return None
    for node in running:
        _, node.offset = node.call(processes.read_log, None)  # shows only what comes now
    monitor = Monitor([first, *(site for site in running if site is not first)])
    if first.is_connected and first.state() == "finished":
        print_note("the run has finished; waiting for its programs, which may be saving")
        monitor.run()
    else:
        monitor.stop()
    return monitor.last_round


def _fetch_ended(folder: Path, nodes: list[Node]) -> bool:
    """Fetch the model and the files that an ended run has left; return whether it has a model."""
    with billed(folder, nodes) as download:
        if not fetch_with_best(folder, download):
            print_note(f"the run in {folder} has ended before it saved a model")
            return False
        nodes = [node for node in download.nodes if node.is_connected]
        is_finished = HostsRecord.read(folder).is_fetched or results.has_finished(nodes)
        sites = [node for node in nodes if node.index is not None]
        has_files = fetch_outputs(folder, sites, download)
    _write_results(folder, is_finished=is_finished, has_files=has_files)
    if not is_finished:
        print_note(how_to_continue(folder))
    return True


def _report_unfinished(folder: Path, nodes: list[Node]) -> None:
    """Print the verdict on a run that has stopped or failed; fetch the results of a spoilt one."""
    status = fetched_status(folder)
    if status is None:
        return
    if status.phase != "ended" or not status.failure:
        _note_verdict(folder, status)
        return
    try:
        with billed(folder, nodes) as download:
            has_model = fetch_with_best(folder, download)
        if has_model:
            _write_results(folder, is_finished=False, has_files=False)
    except (GossamerError, OSError) as error:  # which must not hide the run's own failure
        notify("download_failed", f"the results are missing in {folder}: {error}")


def _note_saved_round(nodes: list[Node]) -> None:
    from gossamer.launch.ssh.fetching.models import newest_round  # only now, as it imports PyTorch

    try:
        newest = newest_round(nodes)
    except RunFailed as error:
        notify("host_unreachable", f"cannot tell which round is saved: {error}")
        return
    if newest is None:
        print_note("no host that answers has saved a round")
    else:
        print_note(f"the run is saved on its hosts, up to round {newest}")


def _note_verdict(folder: Path, status: Status) -> None:
    if status.verdict is not None:
        hosts = console.hosts_of(HostsRecord.read(folder))
        print_note(console.with_host_names("\n".join(status.verdict.lines()), hosts))


def _write_results(folder: Path, *, is_finished: bool, has_files: bool) -> None:
    from gossamer.launch.results import write_results  # only now, as these import PyTorch
    from gossamer.launch.summary import summary_of

    status = fetched_status(folder)
    has_ended = status is not None and status.phase == "ended"
    if is_finished and not has_ended:
        status = None
        print_note("no verdict: only the first host has the run's last figures")
    is_spoilt = has_ended and status is not None and bool(status.failure)
    summary = summary_of(folder, status) if is_finished or is_spoilt else {}
    export = partial(export_model, folder, is_finished=is_finished)
    written = write_results(folder, summary, export, needs_model=True)
    HostsRecord.update(folder, {"is_fetched": is_finished, "has_model_here": True})
    if status is not None:
        _note_verdict(folder, status)
    what = "the trained model" if is_finished else "the model so far"
    note_results(written, what, folder / FILES if has_files else None)
    purpose = "to free the hosts' disks"
    if not is_finished:
        purpose += ", after which the run cannot continue"
    print_note(f"{purpose}: {gossamer_command('clean', folder)}")
