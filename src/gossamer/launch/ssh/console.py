"""The form in which the launcher shows a line of a node's log."""

import re
import sys
from contextlib import suppress

from gossamer.launch.ssh.node import Node, nodes_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import hides_details
from gossamer.printing import folded

_DATE = re.compile(r"^(\w+ \d+ \| )?\d{4}-\d\d-\d\d ")  # perhaps after a syncer's name
_OWN_AT_SITE = re.compile(r"syncer \d+ \| |warning: ")  # a program may mean its loader's workers
_INDEX = re.compile(r"\d+")
_WORKERS = re.compile(r"\b(?:workers (\d+ and \d+)|workers? (\d+(?:, \d+)*))\b(?: \(([^()]+)\))?")


def show(node: Node, line: str) -> None:
    """Print a site's line after its host's name, and Gossamer's own with the hosts' names."""
    prefix = "" if node.index is None else f"{node.label} | "
    is_own = node.index is None or _OWN_AT_SITE.match(line)
    if is_own and hides_details():
        line = with_host_names(_DATE.sub(r"\1", line), hosts_of(node.record))
    with suppress(BrokenPipeError):  # the end of `| tee log` must not end the restarts
        print(folded(line, sys.stdout, prefix), flush=True)


def hosts_of(record: HostsRecord) -> dict[int, str]:
    """Return the names of a run's present and absent sites, by index."""
    present = {site.index: site.label for site in nodes_of(record) if site.index is not None}
    return {index: host.name for index, host in record.away.items()} | present


def with_host_names(line: str, hosts: dict[int, str]) -> str:
    """Return a line with "gpu2" for "worker 1" and "worker 1 (gpu2)", given the sites' hosts."""

    def named(match: re.Match[str]) -> str:
        pair, listed, remark = match.groups()
        indices = pair or listed
        if not hosts.keys() >= set(map(int, _INDEX.findall(indices))):
            return match[0]
        names = _INDEX.sub(lambda index: hosts[int(index[0])], indices)
        return names if remark in (None, names) else f"{names} ({remark})"

    return _WORKERS.sub(named, line)
