"""Fixtures: the command line in this process, a recipe, and a stand-in for the simulator."""

from harnesses.command_line import folder, gossamer, simulation

__all__ = ["folder", "gossamer", "simulation"]
