"""The worker and syncer processes of a cluster run.

- `base`: what both share: the transport, the connection to the coordinator, start and end.
- `worker`, `syncer`: checkpoints, reports and results of each role.
- `trainer`: training in a thread, outside the event loop.
- `wait_log`: log lines about long waits for peers.

May import `runtime`, the layers below it, and all of `cluster` except `join`.
"""
