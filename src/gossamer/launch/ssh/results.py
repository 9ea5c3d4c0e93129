"""What a run over SSH leaves on its hosts, fetched into its folder: records, files, the model."""

import json
import re
from pathlib import Path

from gossamer.launch.site_file import STORE_FILE
from gossamer.launch.ssh import transfer
from gossamer.launch.ssh.host import code_copy, storage
from gossamer.launch.ssh.host.folders import CODE, LOG
from gossamer.launch.ssh.node import Node, persistently
from gossamer.launch.ssh.record import HostsRecord
from gossamer.utils.run_files import DELIVERED, DELIVERED_RECIPE, ROUND_PREFIX, TAPE

MODEL = "model"
FILES = "files"


def fetch_records(folder: Path, node: Node, *, with_model: bool = False) -> None:
    """Copy a node's log, journals and tapes here; from the coordinator also store and model."""
    transfer.fetch(node, ".", folder / node.name, files=[LOG])
    wanted = ["/syncer-*/", "/*/metrics*", f"/*/{TAPE}"]
    flags = []
    if node.index is None:
        wanted.append(f"/{STORE_FILE}*")
        wanted.append(f"/{DELIVERED}/***" if with_model else f"/{DELIVERED}/")
        flags = ["--delete", "--exclude=*.address"]
    else:
        wanted.append("/worker-*/")
    flags += [f"--include={pattern}" for pattern in wanted]
    transfer.fetch(node, "run", folder, *flags, "--exclude=*")
    if with_model:
        _localize_recipe_paths(folder, node.record)


def fetch_checkpoints(folder: Path, nodes: list[Node]) -> bool:
    """Copy the sites' last rounds here if the coordinator has none as new, as after a crash.

    Return whether the run has saved any round.
    """
    first, *sites = nodes
    delivered = first.call(storage.newest_checkpoint)
    newest = {site: site.call(storage.newest_checkpoint) for site in sites}
    rounds = {site: Path(path) for site, path in newest.items() if path}
    if not rounds:
        return delivered is not None
    newest_name = max(path.name for path in rounds.values())
    if delivered and Path(delivered).name >= newest_name:
        return True

    def fetch(site: Node) -> None:
        worker = rounds[site].parent.name
        only_newest = [f"--include=/{rounds[site].name}/", f"--exclude=/{ROUND_PREFIX}*"]
        transfer.fetch(site, f"run/{worker}", folder / worker, *only_newest)

    for site in rounds:
        persistently(fetch, site)
    return True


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

    def fetch(site: Node) -> set[str]:
        files = set(site.call(code_copy.outputs)) - fetched
        if files:
            transfer.fetch(site, CODE, folder / FILES, files=sorted(files))
        return files

    for site in sites:
        fetched |= persistently(fetch, site)
    return bool(fetched)
