"""What a run over SSH leaves on its hosts, fetched into its folder: records, files, the model."""

import json
import re
import time
from collections.abc import Callable
from pathlib import Path

from gossamer.cluster.outcome import Ending, Outcome
from gossamer.launch.site_file import STORE_FILE
from gossamer.launch.ssh import transfer
from gossamer.launch.ssh.host import code_copy, processes, storage
from gossamer.launch.ssh.host.folders import CODE, LOG
from gossamer.launch.ssh.login import ConnectionLost, LoginRefused
from gossamer.launch.ssh.node import Node, persistently
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify
from gossamer.utils.run_files import (
    DELIVERED,
    DELIVERED_RECIPE,
    ROUND_PREFIX,
    TAPE,
    round_name,
    worker_name,
)

FILES = "files"
_POLL_S = 1.0


def ending_of(node: Node) -> Ending | None:
    """Return how a node's main process has ended; None if it has not, has crashed or restarts."""
    outcome = Outcome.parse(node.call(processes.outcome))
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


def fetch_records(folder: Path, node: Node, *, with_model: bool = False) -> None:
    """Copy a node's logs, journals and tapes here; from the coordinator also store and model."""
    transfer.fetch(node, ".", folder / node.name, files=[LOG])
    wanted = ["/syncer-*/", "/*/metrics*", f"/*/{TAPE}", f"/{node.name}/", "/*/*.log"]
    flags = []
    if node.index is None:
        wanted.append(f"/{STORE_FILE}*")
        wanted.append(f"/{DELIVERED}/***" if with_model else f"/{DELIVERED}/")
        flags = ["--delete", "--exclude=*.address", "--filter=P /syncer-*/***", "--filter=P *.log"]
    else:
        wanted.append("/worker-*/")
    flags += [f"--include={pattern}" for pattern in wanted]
    transfer.fetch(node, "run", folder, *flags, "--exclude=*")
    if with_model:
        _localize_recipe_paths(folder, node.record)


def fetch_model(folder: Path, nodes: list[Node]) -> bool:
    """Copy the run's newest model here, from the coordinator or else from the sites that answer.

    Returns whether any of these nodes has a model. Raises `RunFailed` if all of them fail.
    """
    delivered: list[tuple[int, ...]] = []
    fetched: list[str] = []

    def fetch(node: Node) -> None:
        model = node.call(storage.newest_model)
        if model is None or any(storage.recency(model) <= known for known in delivered):
            return
        if node.index is None:
            fetch_records(folder, node, with_model=True)
            delivered.append(storage.recency(model))
            return
        flags = [f"--exclude=/{ROUND_PREFIX}*"]
        if not model["is_final"]:
            flags.insert(0, f"--include=/{round_name(model['round'])}/")
        elif fetched:  # the sites' final models are mostly the same
            flags += ["--checksum", f"--copy-dest=../{fetched[0]}"]
        worker = worker_name(node.index)
        transfer.fetch(node, f"run/{worker}", folder / worker, *flags)
        fetched.append(worker)

    _from_each(fetch, nodes)
    return bool(delivered or fetched)


def _from_each(fetch: Callable[[Node], None], nodes: list[Node]) -> None:
    """Fetch from the nodes in turn, and warn of lost hosts. Raises `RunFailed` if all are lost."""
    lost: set[str] = set()
    for node in nodes:
        if node.host in lost:
            continue
        try:
            persistently(fetch, node)
        except (ConnectionLost, LoginRefused) as error:
            lost.add(node.host)
            if all(each.host in lost for each in nodes):
                raise
            notify("download_failed", f"{error}. The results come from the other hosts")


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


def fetch_outputs(folder: Path, sites: list[Node]) -> bool:
    """Copy the programs' own files here; return whether there are any.

    Of files with one name, the first site's counts.
    """
    fetched: set[str] = set()

    def fetch(site: Node) -> None:
        files = set(site.call(code_copy.outputs)) - fetched
        if files:
            transfer.fetch(site, CODE, folder / FILES, files=sorted(files))
        fetched.update(files)

    _from_each(fetch, sites)
    return bool(fetched)
