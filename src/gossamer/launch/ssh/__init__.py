"""`gossamer launch --hosts`: `prepare` on this machine, and `start` on each host, over SSH.

The coordinator and each site is a *node*: one detached `gossamer start`. The launcher controls it
through a `connection`, at whose other end the package `host` answers.

The `options` and their `host_list` make the run's `record`; its `keys` stay outside its folder.
Begin at `starting`, which checks the hosts, finds the coordinator's `address` or a route for
`tunnels`, and gives the sites their `supplies`. `monitor` follows the run, and `console` shows the
nodes' output. At its `ending`, `fetching` brings home what it leaves. Other commands get `access`
to it, and `inventory` lists and removes a project's runs.

A command that changes a run takes the `run_lock`, and a `census` of what each host holds. When
`host_watch` finds the first host lost, the launcher resumes the run on the others: a *move*.
`census.fence` keeps the lost host from continuing the run if it returns.

A `trial` measures for `gossamer plan`: the links by `link_probe`, and then a run's first steps.
`link_probe` and `rsync_filter` are programs, whose paths the processes of a running run may hold.
"""
