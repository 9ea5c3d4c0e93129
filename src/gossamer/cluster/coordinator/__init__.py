"""The coordinator as a gRPC service, and the client through which processes call it.

The decisions are made in `gossamer.runtime.membership`; no training data pass through here.
`hosted_run` holds that state machine, `store` keeps its state in SQLite, and `clock` gives it the
time. `server` starts and ends the process. `service` passes each request to one of the files
`*_requests`, and `client` is the other end. `callers` and `gate` check certificates, `admission`
requests to join, and `reservations` holds worker indices for programs that have not joined yet.
`run_status`, `forecasts`, `metrics` and `metrics_server` show the run to users and to Prometheus.

It may import `cluster.net`, `cluster.settings`, `cluster.transport`, `cluster.storage`, `runtime`
and the layers below that.
"""
