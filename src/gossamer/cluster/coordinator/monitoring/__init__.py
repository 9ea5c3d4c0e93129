"""What the coordinator keeps and concludes from the processes' reports, for the run's users.

Start with `history`, which the others read. `adviser` finds what holds the run back, and
`forecasts` predicts its end. `trackers` feeds experiment trackers, and `metrics` Prometheus, by way
of `metrics_server`.
"""
