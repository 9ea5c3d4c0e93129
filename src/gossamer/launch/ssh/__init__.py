"""`gossamer launch --hosts`: `prepare` on this machine, and `start` on each host, over SSH.

The coordinator and each site is a `node`: one detached `gossamer start`. The launcher controls it
through a `login`, at whose other end the package `host` answers, and moves its files by `transfer`.

`startup` checks the hosts of the `host_list`, finds the coordinator's `address`, and copies the
`working_folder`. `monitor` follows the run, and `results` fetches what it leaves. With the run's
`record`, other commands get `access` to it.
"""
