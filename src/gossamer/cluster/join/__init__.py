"""Joining a run from the user's own training loop: `gossamer.join`.

`joining` has `join`, `run` the interface `Run`, and `site_run` a site's implementation of it.
`job` describes the run to the worker process. `engine` presents the
user's model as a replica, with `parameters`, `master_weights` and `optimizer`. Only the user's
thread touches the model: the network thread asks it for steps, optimizer state or model state
(`handoff`). `site` and `process_group` let several processes be one worker, by rank 0's `commands`.
`loop_rates` keeps the user's schedulers at the run's position, by the `schedule_clock` that
`program_schedules` chooses. `events` calls the user's listener.
`watchdog` ends the program at `signals`, and at the `hangs` that `heartbeats` show.
`options` checks the arguments of `join`, and fills in those that were left out.
`hyperparameters` finds and applies the edits of a program that is resumed.
`loop` has the loops of `Run` over its `loaders`, and `registration` its index and length.
`alone` is the run of a program without a launcher, and `alone_results` has its curves and model.
`trainer_run` and `trainer_data` are the interface for adapters of other frameworks.
`step_check` finds a loop that counts accumulated batches as steps.

This is the top layer of `cluster`: it may import the rest of `cluster` and the layers below that.
"""

from gossamer.cluster.join.joining import join
from gossamer.cluster.join.run import Run

__all__ = ["Run", "join"]
