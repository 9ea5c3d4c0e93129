"""`gossamer launch --hosts`: `prepare` on this machine, and `start` on each host, over SSH.

The coordinator and each site is a `node`: one detached `gossamer start`, which the launcher
controls through an `agent` on its host. `startup` checks the hosts and copies the `working_folder`,
and `monitor` follows the run. With the run's `record`, other commands get `access` to it.
"""
