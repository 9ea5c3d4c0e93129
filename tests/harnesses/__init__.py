"""Helpers that several test modules, the stress checks and the benchmarks share."""
