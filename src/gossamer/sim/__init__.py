"""The simulator: all workers of a run in one process, on an event loop with virtual time.

- `simulate` is the entry point, `world` runs its processes, and `listener` has its callbacks.
- `clock`, `compute`, `network`, `disks` and `faults` model time, computation, links, storage and
  failures.
- `worker`, `syncers` and `coordinator` are the processes, `context` is what their methods see, and
  `run_state` what they share.
- `boundaries`, `checkpoint` and `best_model` measure and save a run, `trace` hashes its events, and
  `ending` ends it.

May import `runtime` and the layers below it, never `cluster`.
"""
