"""The simulated network.

`links` has the recipe's `[network]` section and models transfers, with `flow` and `sharing`.
`messages` and `letters` deliver payloads over it, and `transport` is one process's endpoint.

May import the rest of `sim` and the layers below it.
"""

from gossamer.sim.network.links import Network, PairLink, SimNetwork, WorkerLink

__all__ = ["Network", "PairLink", "SimNetwork", "WorkerLink"]
