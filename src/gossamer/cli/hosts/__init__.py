"""The commands for runs over SSH; `launch.ssh` does their work.

`launch_hosts` is `gossamer launch --hosts`, and `ending` shows a run up to its results, also for
`gossamer stop`. `project` has `gossamer runs`, `clean` and `send-packages`.
"""
