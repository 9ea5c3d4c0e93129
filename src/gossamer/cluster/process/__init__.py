"""On real machines, a training method needs a process that joins the run, saves and recovers.

This package has those processes, for workers and for syncers (the servers that merge the workers'
updates). A *program* is a user's own training loop under `gossamer.join`, as opposed to a recipe. A
*boundary* is the point between two rounds.

- `base`: what both roles share: the transport, the connection to the coordinator, start and end.
- `worker`, `syncer`: the checkpoints, reports and results of each role.
- `user_worker`, `user_syncer`, `user_learners`: what differs for programs.
- `state_source`, `shutdown`, `run_end`: a worker's initial state, exit at a signal, and results;
  `member` is their input.
- `ending`: the steps from a worker's last round to its results, with `final_exchanges` and
  `late_sites`.
- `program_hooks`, `state_copies`, `data_order`: further parts of a program's worker.
- `stranding`, `last_round`: a run's end without a coordinator, and the resume after it.
- `continuing`: the settings that have changed since a checkpoint.
- `trainer`: training in a thread, outside the event loop.
- `rate_log`: the bandwidth measured from peers, for reports and events.
- `wait_log`: log lines about long waits for peers.

May import `runtime`, the layers below it, and all of `cluster` except `join`.
"""
