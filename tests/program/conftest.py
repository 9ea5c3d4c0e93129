"""Fixtures: real processes, and a folder with a recipe."""

from harnesses.processes import cluster, forge, forge_of_session
from harnesses.recipes import folder

__all__ = ["cluster", "folder", "forge", "forge_of_session"]
