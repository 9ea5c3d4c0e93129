"""`gossamer probe`: measures the paths between all sites, before there is a run.

Start with `site`, one site's part, which also names the pairs that measure at the same time.
`transfers` measures a pair's path, and `findings` has the results and names their limit.

It may import `cluster.transport` and the layers below that.
"""

from gossamer.cluster.probe.findings import MeasuredLinks
from gossamer.cluster.probe.site import PATIENCE_S, WORKERS_MAX, Probe, turns
from gossamer.cluster.probe.transfers import LinkSpeed, measure_link

__all__ = [
    "PATIENCE_S",
    "WORKERS_MAX",
    "LinkSpeed",
    "MeasuredLinks",
    "Probe",
    "measure_link",
    "turns",
]
