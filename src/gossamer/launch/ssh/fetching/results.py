"""What the nodes of a run over SSH tell of it: how they have ended, and their records."""

import json
import re
import time
from pathlib import Path

from gossamer.cluster.outcome import Ending, Outcome
from gossamer.core.files.run_files import DELIVERED, DELIVERED_RECIPE, STORE_FILE, TAPE
from gossamer.launch.ssh.connection import transfer
from gossamer.launch.ssh.connection.node import Node, times_since_end_s
from gossamer.launch.ssh.host import processes
from gossamer.launch.ssh.host.file_lists import TRACKER_FOLDERS
from gossamer.launch.ssh.host.folders import CODE, LOG
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify
from gossamer.report import bill

_POLL_S = 1.0


def ending_of(node: Node) -> Ending | None:
    """Return how a node's main process has ended; None if it has not, has crashed or restarts."""
    return ending_in(node.call(processes.outcome))


def ending_in(line: str) -> Ending | None:
    """Return `ending_of` for a node's line of outcome."""
    outcome = Outcome.parse(line)
    return outcome.ending if outcome and outcome.reason != "restart" else None


def has_finished(nodes: list[Node]) -> bool:
    """Return whether a run has finished: by its coordinator's word, or without that by all sites'.

    A coordinator that could only not store the model has finished, as the sites have the model.
    """
    if nodes and nodes[0].index is None:
        state = nodes[0].state()
        if state == "failed":
            return ending_of(nodes[0]) == "undelivered"
        return state == "finished"
    return {ending_of(site) for site in nodes} - {"late"} == {"finished"}


def await_finished_programs(sites: list[Node]) -> None:
    """Wait for the programs that have finished their training, as they may be saving."""
    for site in sites:
        if ending_of(site) != "finished" or site.state() != "running":
            continue
        notify("stopping", f"{site.label}: has finished; waiting for its program", severity="info")
        while site.state() == "running":
            time.sleep(_POLL_S)


def end_bill(folder: Path, nodes: list[Node]) -> None:
    """Note when the last of these nodes has ended, which may be long before a launcher sees it."""
    bill.enter(folder, "ended", 0, min(times_since_end_s(nodes), default=0.0))


def fetch_records(folder: Path, node: Node) -> None:
    """Copy a node's logs, journals and tapes here; from the coordinator also its store."""
    transfer.fetch(node, ".", folder / node.name, files=[LOG])
    fetch_run_folder(folder, node)


def fetch_run_folder(folder: Path, node: Node, *, with_model: bool = False) -> None:
    """Copy the records in a node's `run` here, and perhaps the model that was delivered there."""
    wanted = ["/syncer-*/", "/*/metrics*", f"/*/{TAPE}", f"/{node.name}/", "/*/*.log"]
    flags = []
    if node.index is None:
        wanted.append(f"/{STORE_FILE}*")
        wanted.append(f"/{DELIVERED}/***" if with_model else f"/{DELIVERED}/")
        flags = ["--delete", "--exclude=*.address", "--filter=P /syncer-*/***", "--filter=P *.log"]
        for tracker in TRACKER_FOLDERS:  # an earlier first host had other files
            flags += [f"--filter=P /{tracker}/***", f"--include=/{tracker}/***"]
    else:
        wanted.append("/worker-*/")
    flags += [f"--include={pattern}" for pattern in wanted]
    transfer.fetch(node, "run", folder, *flags, "--exclude=*")
    if with_model:
        _localize_recipe_paths(folder, node.record)


def _localize_recipe_paths(folder: Path, record: HostsRecord) -> None:
    """Turn a delivered recipe's paths from a host's code and data to those of this machine."""
    local_by_pattern = {rf"{re.escape(record.remote)}/site-\d+/{CODE}": record.directory}
    for version, source in zip(record.data_versions, record.data.values(), strict=True):
        local_by_pattern[version] = source.parent  # a host's copy is in a folder of that name
    for path in (folder / DELIVERED).rglob(DELIVERED_RECIPE):
        text = path.read_text("utf-8")
        for pattern, local in local_by_pattern.items():
            # The start of a JSON string is replaced; `re.sub` would interpret its backslashes.
            new_start = json.dumps(str(local)).removesuffix('"')
            text = new_start.join(re.split(rf'"[^"]*/{pattern}', text))
        path.write_text(text, "utf-8")
