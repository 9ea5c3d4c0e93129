"""The simulated network.

`settings` has the recipe's `[network]` section. `paths` turns it into the way of each pair, with
the costs of distance, and `links` models the transfers on these, each of which is a `flow`.
`messages` and `letters` deliver payloads over it, and `transport` is one process's endpoint.

May import the rest of `sim` and the layers below it.
"""

from gossamer.sim.network.links import SimNetwork
from gossamer.sim.network.settings import Network, PairLink, RelayLink, WorkerLink

__all__ = ["Network", "PairLink", "RelayLink", "SimNetwork", "WorkerLink"]
