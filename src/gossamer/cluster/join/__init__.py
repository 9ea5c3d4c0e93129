"""Joining a run from the user's own training loop: `gossamer.join`."""

from gossamer.cluster.join.run import Run, join

__all__ = ["Run", "join"]
