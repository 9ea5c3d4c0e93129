"""A process's network options, from its launcher to its ports."""

import socket

import pytest

from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.net.sockets import listen_at
from gossamer.launch.sites.site_programs import SiteOptions
from gossamer.program.options import checked_link


def test_options_of_start_reach_the_process_unless_its_program_gives_its_own() -> None:
    started = SiteOptions(listen="a:1", advertise="b:2", data_port=3, proxy="c:4", rate="8Mbit/s")
    found = WorkerEnvironment.of(WorkerEnvironment(**started.link_options()).variables())
    given = dict.fromkeys(started.link_options()) | {"advertise": "own:5"}
    expected = ProcessLink(
        "hub:6", listen="a:1", advertise="own:5", rate=1e6, proxy="http://c:4", data_port=3
    )
    assert ProcessLink("hub:6", **checked_link(given, found)) == expected


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::"])
def test_a_port_on_all_interfaces_takes_both_families(wildcard: str) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    with listen_at(wildcard) as port:
        for host in ("127.0.0.1", "::1"):
            with socket.create_connection((host, port.getsockname()[1])), port.accept()[0] as end:
                assert end.getpeername()[0].endswith(host)
