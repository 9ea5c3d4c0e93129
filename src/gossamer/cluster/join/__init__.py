"""Joining a run from the user's own training loop: `gossamer.join`.

`joining` has `join`, whose arguments `options` checks. It returns a `run.Run`: a `site_run`, or one
that trains `alone`. `loop` has their loops, and `registration` a site's index and length.
`job` describes the run to the worker process, and `events` calls the user's listener.
`trainer_run` and `trainer_data` are the interface for adapters of other frameworks.

The folders, lowest first: `ranks`, `loaders`, `state`, `schedule`, `zero`, `engine`, `watchdog`.

This is the top layer of `cluster`: it may import the rest of `cluster` and the layers below that.
"""

from gossamer.cluster.join.joining import join
from gossamer.cluster.join.run import Run

__all__ = ["Run", "join"]
