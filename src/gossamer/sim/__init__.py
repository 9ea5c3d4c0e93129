"""The simulator: all workers of a run in one process, on an event loop with virtual time.

- `simulate` is the entry point, `world` runs its processes, and `listener` has its callbacks.
- `clock`, `compute`, `network` and `faults` model time, computation, links and failures.
- `run_state` holds a running simulation: `worker`, `syncers`, `coordinator`, `trainer`.
- `boundaries`, `snapshots` and `checkpoint` measure and save a run; `trace` hashes its events.

May import `runtime` and the layers below it, never `cluster`.
"""
