"""Lets a user's own training loop take part in a distributed run, through `gossamer.join`.

`joining` has `join`, whose arguments `options` checks. `join` returns a `run.Run`: that of `site`
for a site (the processes that together are one worker), or that of `alone` without a coordinator.
In both, `preparing` fits the loader and the batch, `loop` has the epoch and step loops, `loop_exit`
tells how one was left, and `events` calls the user's event callback.

`trainer_run` and `trainer_data` are the interface for adapters of other frameworks. `trainer_site`
is their way to a site's engine and worker, and `trainer_best` protects their best checkpoint.

The folders, lowest layer first: `ranks`, `loaders`, `state`, `projections`, `schedule`, `zero`,
`engine`, `watchdog`, `ending`, `site`.

May import `cluster` and the layers below it; never `sim`.
"""

from gossamer.program.joining import join
from gossamer.program.run import Run

__all__ = ["Run", "join"]
