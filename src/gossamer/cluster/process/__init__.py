"""The worker and syncer processes of a cluster run.

- `base`: what both share: the transport, the connection to the coordinator, start and end.
- `worker`, `syncer`: checkpoints, reports and results of each role.
- `user_worker`, `user_syncer`, `user_learners`: what differs for users' own loops.
- `state_source`, `shutdown`, `run_end`: a worker's parts; `member` is their input.
- `program_hooks`, `state_copies`, `final_model`: the further parts of a program's worker.
- `continuing`: the settings that have changed since a checkpoint.
- `trainer`: training in a thread, outside the event loop.
- `rate_log`: the rates achieved from peers, for reports and events.
- `wait_log`: log lines about long waits for peers.

May import `runtime`, the layers below it, and all of `cluster` except `join`.
"""
