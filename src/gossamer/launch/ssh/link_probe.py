"""A program for a trial's nodes, which probes the link between the first host and each other one.

It takes the place of `gossamer start`, and so has the run's port, tunnels and certificates. The
coordinator's node leads as worker 0. No other way is sure to be open before the run.
"""

import argparse
import asyncio
from pathlib import Path

from pydantic import BaseModel

from gossamer.cluster.net.addresses import is_loopback, join_address, split_address
from gossamer.cluster.net.certs import worker_name
from gossamer.cluster.probe import Probe
from gossamer.cluster.probe.findings import Finding
from gossamer.core.files.atomic import write_atomically
from gossamer.core.process.cgroups import granted_share_of_cores
from gossamer.errors import GossamerError
from gossamer.launch.sites.site_file import read_site_file

RESULT = "links.json"  # in the coordinator's folder


class FirstHost(BaseModel):
    """The first host's cores, and its paths to and from each other site."""

    cores: float
    outbound: list[Finding]
    inbound: list[Finding]


def _lead(folder: Path, port: int, num_sites: int) -> None:
    file = read_site_file(folder.with_name("site-0") / "site-0.json")
    host, _ = split_address(file.coordinator)
    if not is_loopback(host):
        host = "::" if ":" in host else "0.0.0.0"
    probe = Probe(0, listen=join_address(host, port), credentials=file.credentials(worker_name(0)))
    links = asyncio.run(probe.lead(num_sites, is_star=True))
    others = range(1, num_sites)
    for site in others:
        if not {(0, site), (site, 0)} <= links.findings.keys():
            raise SystemExit(f"error: the link to site {site} has failed while it was measured")
    found = FirstHost(
        cores=granted_share_of_cores(),
        outbound=[links.findings[0, site] for site in others],
        inbound=[links.findings[site, 0] for site in others],
    )
    write_atomically(folder / RESULT, found.model_dump_json())


def _follow(path: Path, leader: str | None) -> None:
    file = read_site_file(path)
    assert file.worker
    credentials = file.credentials(worker_name(file.worker))
    probe = Probe(file.worker, listen="127.0.0.1:0", credentials=credentials)
    asyncio.run(probe.follow(leader or file.coordinator))


def _main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("file", type=Path)
    parser.add_argument("--coordinator")
    parser.add_argument("--port", type=int)
    parser.add_argument("--sites", type=int)
    given, _ = parser.parse_known_args()  # the others are for `gossamer start`
    try:
        if given.sites:
            _lead(given.file.parent, given.port, given.sites)
        else:
            _follow(given.file, given.coordinator)
    except GossamerError as error:
        raise SystemExit(f"error: {error}") from None


if __name__ == "__main__":
    _main()
