"""A process's network options, from its launcher to its ports."""

from __future__ import annotations

from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.join.options import checked_link
from gossamer.cluster.net.channels import ProcessLink
from gossamer.launch.site_programs import SiteOptions


def test_options_of_start_reach_the_process_unless_its_program_gives_its_own() -> None:
    started = SiteOptions(listen="a:1", advertise="b:2", data_port=3, proxy="c:4", rate="8Mbit/s")
    found = WorkerEnvironment.of(WorkerEnvironment(**started.link_options()).variables())
    given = dict.fromkeys(started.link_options()) | {"advertise": "own:5"}
    in_released_order = ProcessLink("hub:6", "a:1", "own:5", None, 1e6, 0.0, "http://c:4", 3)
    assert ProcessLink("hub:6", **checked_link(given, found)) == in_released_order
