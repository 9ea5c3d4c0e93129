"""On real machines, a training method needs a process that joins the run, saves and recovers.

This package has those processes, for workers and for syncers (the servers that merge the workers'
updates). A *program* is a user's own training loop under `gossamer.join`, as opposed to a recipe. A
*boundary* is the point between two rounds.

- `base`: what both roles share: the transport, the connection to the coordinator, start and end;
  `folder` has their files.
- `worker`, `syncer`: the two roles. `user_syncer`, `user_learners`: a syncer for programs.
- A worker's parts, which know it only by the record in `member`, and its program by
  `program_hooks`:
  - at its start, `offers` and `state_source`;
  - while it trains, `checkpointer`, `state_copies`, `measurements`, `reporter`, `equal_work` and
    `data_order`;
  - before the last round, `shutdown` (at a signal) and `early_ending`;
  - after it, `ending`, with `final_exchanges`, `late_sites` and `run_end`.
- `stranding`, `last_round`: a run's end without a coordinator, and the resume after it.
- `continuing`: the settings that have changed since a checkpoint.
- `trainer`: training in a thread, outside the event loop.
- `step_timer`, `batch_trial`, `core_use`: the time of a step of the program alone, for the verdict.
- `scratch`: trial passes that leave no trace in a model.
- `global_generators`: restores them after extra calls of a user's code.
- `rate_log`: the bandwidth measured from peers, for reports and events.
- `wait_log`: log lines about long waits for peers.

May import `runtime`, the layers below it, and the rest of `cluster`.
"""
