"""Lets a user's own training loop take part in a distributed run, through `gossamer.join`.

`joining` has `join`, whose arguments `options` checks. `join` returns a `run.Run`: that of
`site_run` for a site (the processes that together are one worker), or that of `alone` without a
coordinator. A run is made of parts:

- In both, `preparing` fits the loader and the batch, and `loop` has the epoch and step loops.
  `step_numbers` counts the latter at a site that has its own pace.
- Before a site's start, `given` keeps the program's objects, `reservation` gets the worker index,
  and `registration` agrees with the other sites. Alone, `alone_site` takes their place.
- While a site trains, `worker_thread` runs the worker, to which `job` describes the run. `held_out`
  gives all ranks the evaluations, and `events` calls the user's event callback.
- At its end, `final_watch` passes the model to `after_loop`.

`trainer_run` and `trainer_data` are the interface for adapters of other frameworks, and
`trainer_site` is their way to a site's engine and worker.

The folders, lowest layer first: `ranks`, `loaders`, `state`, `schedule`, `zero`, `engine`,
`watchdog`.

May import `cluster` and the layers below it; never `sim`.
"""

from gossamer.program.joining import join
from gossamer.program.run import Run

__all__ = ["Run", "join"]
