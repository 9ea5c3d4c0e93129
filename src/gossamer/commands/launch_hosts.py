"""`launch --hosts`: begin, show or continue a run over SSH, and fetch its results."""

import os
import re
import shutil
import sys
import tempfile
from contextlib import ExitStack, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any

from gossamer.commands.options import print_json
from gossamer.commands.report import write_page
from gossamer.errors import ConfigError, GossamerError
from gossamer.launch.ssh import startup
from gossamer.launch.ssh.access import fetch_records
from gossamer.launch.ssh.monitor import FAILED, Monitor
from gossamer.launch.ssh.node import Node, failures_of, nodes_of
from gossamer.launch.ssh.record import HostsRecord, parse_hosts
from gossamer.launch.ssh.working_folder import files_to_copy
from gossamer.notices import details_to, notify
from gossamer.utils.shell import gossamer_command, print_note


def launch_on_hosts(options: dict[str, Any], changes: list[str]) -> None:
    """Run `gossamer launch` with its `options` by name; "words" is the program."""
    given = {k: v for k, v in options.items() if v not in (None, (), []) and v is not False}
    folder = Path(given["resume"]) if "resume" in given else None
    kept = HostsRecord.read(folder) if folder else None
    record, former = _record_of(given, kept), nodes_of(kept) if kept else []
    nodes = nodes_of(record)
    settings = {key: given[key] for key in given.keys() & {"recipe", "method", "rounds"}}
    is_changed = bool(settings or changes or record != kept)
    print_note(f"connecting to {', '.join(host for host, _ in record.hosts)}")
    with ExitStack() as stack, redirect_stdout(sys.stderr if "json" in given else sys.stdout):
        stack.enter_context(details_to(None if "verbose" in given else Path(os.devnull)))
        for node in (*former, *nodes):
            stack.callback(node.close)
        failures_of(Node.connect, former)
        state = former[0].call("state") if former and former[0].is_connected else None
        if folder and state == "running" and is_changed:
            raise ConfigError(f"the run is going on; first run: {gossamer_command('stop', folder)}")
        if folder and state in ("running", 0) and not (is_changed or record.is_fetched):
            nodes = former
        else:
            files = files_to_copy(record.directory, [*record.words, record.recipe or ""])
            address = startup.check(nodes, former)
            from gossamer.launch.preparation import prepare_run  # only now: both import PyTorch
            from gossamer.report.run_folder import claim_folder, claim_next

            project = re.sub(r"(?a)\W+", "-", record.directory.name).strip("-") or "run"
            if "out" in given:
                claim_folder(folder := Path(given["out"]))
            folder, settings["workers"] = folder or claim_next(project), max(record.indices) + 1
            written = prepare_run(folder, settings, changes, coordinator=address).written
            record.remote, record.is_fetched = record.remote or f"{project}/{written[0].run}", False
            startup.start(folder, files, nodes, former)
        print_note(f"the run in {folder} goes on if this machine disconnects; Ctrl-C stops it")
        _follow(folder, nodes)
    if "json" in given:
        print_json({"folder": str(folder), "model": str(folder / "model")})


def _record_of(given: dict[str, Any], kept: HostsRecord | None) -> HostsRecord:
    """Return the run's record with the given options. Raises `ConfigError`."""
    fields: dict[str, Any] = dict(kept) if kept else {"directory": Path.cwd()}
    fields |= {key: value for key, value in given.items() if key in HostsRecord.model_fields}
    if "hosts" in given:
        fields["hosts"] = parse_hosts(given["hosts"])
    if "recipe" in given:
        fields["recipe"] = os.path.relpath(given["recipe"], fields["directory"])
    record = HostsRecord(**fields)
    record.assign_sites(kept)
    if kept and kept.hosts[0][0] != record.hosts[0][0]:
        record.coordinator = given.get("coordinator")
    absent = [tool for tool in ("ssh", "rsync", "git") if not shutil.which(tool)]
    unset = [name.partition("=")[0] for name in record.env if name not in os.environ]
    for is_wrong, text in (
        (given.keys() & {"on", "cpus"}, "--on and --cpus do not go with --hosts; leave them out"),
        (given.get("workers") not in (None, len(record.hosts)), "--workers: each host is one"),
        (bool(record.words) == bool(record.recipe), "give either a RECIPE, or `--` and a program"),
        ((record.recipe or "").startswith("../"), "the recipe must be in the working folder"),
        (record.attach and record.recipe, "--attach is for a program; leave it out"),
        ("deliver_model" in str(given.get("changes")), "--hosts needs deliver_model unchanged"),
        (unset, f"--env {', '.join(unset)}: export the variable here, and give only its name"),
        (absent, f"--hosts needs {' and '.join(absent)} on this machine; install that"),
        (not record.directory.is_dir(), f"the code in {record.directory} is gone; move it back"),
    ):
        if is_wrong:
            raise ConfigError(text)
    return record


def _follow(folder: Path, nodes: list[Node]) -> None:
    """Show the run until it ends; then fetch its logs, its model and the program's files."""
    monitor = Monitor(nodes)
    try:
        monitor.run()
        fetch_records(folder, nodes[0], with_model=True)
        finished, fetched = [site for site in nodes[1:] if monitor.states[site] == 0], set[str]()
        failed = [site for site in nodes[1:] if monitor.states[site] in FAILED]
        for site in finished or failed:  # of files with one name, the first host's counts
            if files := set(site.call("outputs")) - fetched:
                site.copy("code", folder / "files", files=sorted(files))
                fetched |= files
    except GossamerError as error:
        error.add_note(f"continue with: {gossamer_command('launch', '--resume', folder)}")
        raise
    finally:
        for failure in failures_of(partial(fetch_records, folder), [n for n in nodes if n.about]):
            notify("download_failed", f"logs are missing in {folder}: {failure}")
    from gossamer.exporting import export_run

    with tempfile.TemporaryDirectory(dir=folder) as staging:
        note = export_run(folder, Path(staging, "model")).note
        shutil.rmtree(folder / "model", ignore_errors=True)  # of the run's former end
        Path(staging, "model").rename(folder / "model")
    nodes[0].record.model_copy(update={"is_fetched": True}).write(folder)
    write_page(folder)
    also = f", and the program's own files in {folder / 'files'}" if fetched else ""
    print_note(f"the trained model is in {folder / 'model'}{also}" + (f"; {note}" if note else ""))
    if not finished:  # the program may have failed on all hosts after its training
        monitor.raise_failure(nodes)
