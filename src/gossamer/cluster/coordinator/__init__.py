"""The coordinator as a gRPC service, and the client through which processes call it.

The decisions are made in `gossamer.runtime.membership`; no training data pass through here. Start
with `hosted_run`, which holds that state machine; `clock` gives it the time.

- `server` starts and ends the process, and `restarts` tells a restart from a stop.
- `requests` has the answers. `client` is the other end, with an `outbox` for events.
- `store` keeps the state in SQLite, and `bucket` a copy of it at the run's URL.
- Who takes part: `gate` knows the certificates, `place_leases` and `reservations` hold places and
  worker indices for those that have not joined yet, and `relaying` serves who cannot be dialled.
- `agreements` settles what the sites must share, and `monitoring` shows the run to its users.
- The run's model: `best_round` chooses the round to keep, and `collector` fetches the sites' files.

It may import all of `cluster` but `process`, and `runtime` and the layers below that.
"""
