"""Weights and whole states on their way: at a run's start, to a joiner, and as files to the user.

- `shared_start`, `syncer_start`: all workers, and a new syncer, get the run's first weights.
- `donor`, `syncer_link`: a joiner gets its state from a running worker, or from the syncers.
- `fetch`: asking a peer for the weights in its memory, and serving them.
- `files`: stored weights, by their checksums, from running sites or hosts' disks.

The final model's way to all members is in `runtime.ending`.
"""
