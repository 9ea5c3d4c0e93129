"""The end of a run over SSH, by itself or by `gossamer stop`, and the fetching of its results."""

import shutil
import sys
import tempfile
from contextlib import ExitStack, redirect_stdout
from functools import partial
from pathlib import Path

from gossamer.commands.options import print_json
from gossamer.commands.report import write_page
from gossamer.errors import ConfigError, GossamerError, RunFailed
from gossamer.launch.ssh import results, startup, tunnels
from gossamer.launch.ssh.host import processes
from gossamer.launch.ssh.host.processes import ENDED, FAILED
from gossamer.launch.ssh.monitor import Monitor
from gossamer.launch.ssh.node import Node, failures_of, nodes_of, persistently
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify
from gossamer.utils.shell import gossamer_command, print_note


def refuse_removed(folder: Path, record: HostsRecord) -> None:
    """Raise `ConfigError` if `gossamer clean` has removed a run from its hosts."""
    if record.is_removed:
        raise ConfigError(
            f"`gossamer clean` has removed {folder} from its hosts; launch a new run, whose "
            f"program may load the model that was fetched"
        )


def follow(folder: Path, nodes: list[Node], unstarted: list[Node]) -> None:
    """Start some nodes, show the run until it ends, and fetch its logs, model and other files."""

    def begin() -> None:
        startup.start(unstarted)
        print_note(f"the run in {folder} goes on if this machine disconnects; Ctrl-C stops it")

    monitor = Monitor(nodes)
    try:
        monitor.run(begin)
        persistently(partial(results.fetch_records, folder, with_model=True), nodes[0])
        finished = [site for site in nodes[1:] if monitor.states[site] == "finished"]
        failed = [site for site in nodes[1:] if monitor.states[site] in FAILED]
        has_files = results.fetch_outputs(folder, finished or failed)
    except GossamerError as error:
        error.add_note(f"continue with: {gossamer_command('launch', '--resume', folder)}")
        raise
    finally:
        if monitor.states[nodes[0]] in ENDED:
            _note_end(folder, nodes[0], was_stopped=not monitor.has_finished)
        _fetch_logs(folder, [node for node in nodes if node.about])
    _write_results(folder, is_finished=True, has_files=has_files)
    if not finished:  # the program may have failed on all hosts after its training
        monitor.raise_failure(nodes)


def stop_on_hosts(folder: Path, *, json: bool) -> None:
    """Stop a run, wait for its end, and fetch its model; that of an ended run is only fetched."""
    record = HostsRecord.read(folder)
    refuse_removed(folder, record)
    nodes = nodes_of(record)
    with ExitStack() as stack:
        if json:
            stack.enter_context(redirect_stdout(sys.stderr))
        for node in nodes:
            stack.callback(node.close)
        failures = failures_of(Node.connect, nodes)
        if not nodes[0].is_connected:
            raise RunFailed(failures[0])
        for failure in failures:
            notify("host_unreachable", f"{failure}. Its site may still run")
        connected = [node for node in nodes if node.is_connected]
        last_round = _stop(connected)
        _note_end(folder, nodes[0], was_stopped=True)
        has_model = _fetch_after_stop(folder, connected)
    if json:
        model = str(folder / results.MODEL) if has_model else None
        print_json({"round": last_round, "model": model})


def _stop(nodes: list[Node]) -> int | None:
    """End the nodes that run; return the round that the coordinator has chosen for it, if any."""
    running = [node for node in nodes if node.state() == "running"]
    if not running:
        return None
    for node in running:
        _, node.offset = node.call(processes.read_log, None)  # shows only what comes now
    first = nodes[0]
    monitor = Monitor([first, *(site for site in running if site is not first)])
    if first.state() == "finished":
        print_note("the run has finished; waiting for its programs, which may be saving")
        monitor.run()
    else:
        monitor.stop()
    return monitor.last_round


def _fetch_after_stop(folder: Path, nodes: list[Node]) -> bool:
    """Fetch all that an ended run has left; return whether it has a model."""
    is_finished = persistently(Node.state, nodes[0]) == "finished"
    has_model = is_finished or results.fetch_checkpoints(folder, nodes)
    if not has_model:
        print_note(f"the run in {folder} has ended before it saved a model")
        return False
    persistently(partial(results.fetch_records, folder, with_model=True), nodes[0])
    has_files = results.fetch_outputs(folder, nodes[1:])
    _fetch_logs(folder, nodes[1:])
    _write_results(folder, is_finished=is_finished, has_files=has_files)
    if not is_finished:
        print_note(f"continue with: {gossamer_command('launch', '--resume', folder)}")
    return True


def _note_end(folder: Path, first: Node, *, was_stopped: bool) -> None:
    if was_stopped:
        HostsRecord.update(folder, {"was_stopped": True})
    for failure in failures_of(tunnels.revoke, [first]):
        notify("key_not_removed", f"the tunnel's key may still be in authorized_keys: {failure}")


def _fetch_logs(folder: Path, nodes: list[Node]) -> None:
    for failure in failures_of(partial(results.fetch_records, folder), nodes):
        notify("download_failed", f"logs are missing in {folder}: {failure}")


def _write_results(folder: Path, *, is_finished: bool, has_files: bool) -> None:
    note = _export_model(folder)
    HostsRecord.update(folder, {"is_fetched": is_finished, "has_model_here": True})
    write_page(folder)
    model = "the trained model" if is_finished else "the model so far"
    line = f"{model} is in {folder / results.MODEL}"
    if has_files:
        line += f", and the program's own files in {folder / results.FILES}"
    if note:
        line += f"; {note}"
    print_note(line)
    purpose = "to free the hosts' disks"
    if not is_finished:
        purpose += ", after which the run cannot continue"
    print_note(f"{purpose}: {gossamer_command('clean', folder)}")


def _export_model(folder: Path) -> str | None:
    """Write the fetched model in place of that of the run's former end; return any note on it."""
    from gossamer.exporting import export_run  # only now, as it imports PyTorch

    record = HostsRecord.read(folder)
    with tempfile.TemporaryDirectory(dir=folder) as staging:
        try:
            exported = export_run(folder, Path(staging, results.MODEL))
        except ConfigError:  # a site's own checkpoint has the recipe with its host's paths
            if record.recipe is None:
                raise
            exported = export_run(
                folder, Path(staging, results.MODEL), record.directory / record.recipe
            )
        shutil.rmtree(folder / results.MODEL, ignore_errors=True)
        Path(staging, results.MODEL).rename(folder / results.MODEL)
    return exported.note
