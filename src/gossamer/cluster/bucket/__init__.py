"""Copies of a run's files at a URL, for hosts that lose their disk when they stop.

Start with `remote`, which copies a process's folder (its `home`) there and back. `url_store` has
the calls of `fsspec`, `downloads` shows their progress, and `owner` keeps two runs from sharing a
URL. The coordinator copies its own store with `cluster.coordinator.bucket`.
"""
