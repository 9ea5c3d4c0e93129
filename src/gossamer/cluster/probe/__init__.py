"""`gossamer probe`: measures the paths between all sites, before there is a run.

`site` has one site's part, and `schedule` the pairs that measure at the same time. For a pair,
`link_speed` finds the latency and a first rate, and `transfers` sends as a run would, while
`tcp_watch` reads the kernel's counts. `findings` has the results, and `verdict` names their limit.

It may import `cluster.transport` and the layers below that.
"""

from gossamer.cluster.probe.findings import MeasuredLinks
from gossamer.cluster.probe.link_speed import LinkSpeed, measure_link
from gossamer.cluster.probe.schedule import turns
from gossamer.cluster.probe.site import PATIENCE_S, WORKERS_MAX, Probe

__all__ = [
    "PATIENCE_S",
    "WORKERS_MAX",
    "LinkSpeed",
    "MeasuredLinks",
    "Probe",
    "measure_link",
    "turns",
]
