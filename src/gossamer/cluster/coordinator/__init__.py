"""The coordinator as a gRPC service, and the client through which processes call it.

The decisions are made in `gossamer.membership`; no training data pass through here. `server` hosts
that state machine, `store` keeps its state in SQLite, and `clock` gives it the time. `gate` checks
callers' certificates, `admission` their requests to join, and `reservations` holds worker indices
for programs that have not joined yet. `client` is the other end.
`metrics` and `metrics_server` show the run to Prometheus.

It may import `cluster.net`, `cluster.settings`, `cluster.transport`, `cluster.storage`, `runtime`
and the layers below that.
"""
