"""Fixtures: real processes."""

from harnesses.processes import cluster, forge, forge_of_session

__all__ = ["cluster", "forge", "forge_of_session"]
