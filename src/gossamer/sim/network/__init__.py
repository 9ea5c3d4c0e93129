"""The simulated network."""

from gossamer.sim.network.links import Network, PairLink, SimNetwork, WorkerLink

__all__ = ["Network", "PairLink", "SimNetwork", "WorkerLink"]
