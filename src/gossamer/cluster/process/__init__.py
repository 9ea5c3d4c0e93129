"""On real machines, a training method needs a process that joins the run, saves and recovers.

This package has those processes, for workers and for syncers (the servers that merge the workers'
updates). A *program* is a user's own training loop under `gossamer.join`, as opposed to a recipe. A
*boundary* is the point between two rounds.

- `base`: what both roles share: the transport, the connection to the coordinator, start and end.
  `trainer` trains in a thread, outside the event loop; `locality` knows the machine's other peers.
- `worker`, `syncers`: the two roles. Start with `worker`, which puts its parts in order.
- A worker's parts know it only by the record in `member`, and its program by `program_hooks`:
  - at its start, `job_settings`, `needs` and `state_source`;
  - while it trains, `saving`, `evaluation`, `reports`, `data` and `timing`;
  - from its last round on, `ending`.

May import `runtime`, the layers below it, and the rest of `cluster`.
"""
