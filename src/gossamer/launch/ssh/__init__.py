"""`gossamer launch --hosts`: `prepare` on this machine, and `start` on each host, over SSH.

The coordinator and each site is a `node`: one detached `gossamer start`. The launcher controls it
through a `login`, at whose other end the package `host` answers, and moves its files by `transfer`.
A login begins with a `python_search`, and may let the user confirm `host_keys`. A host without
a Python first gets the launcher's `tools`, through a `host_shell`.

The `options` and their `host_list` make the run's `record`. `startup` checks the hosts and their
`gpu_use`, finds the coordinator's `address` or a route for `tunnels`, and gives the sites their
`supplies`: the `working_folder`, the `data_paths`, and `environments` with Gossamer's `own_wheel`
and the project's `requirements`. Hosts without the internet install `sent_packages`.
The user's `credentials` stay on this machine, and the run's own `keys` outside its folder.
`monitor` follows the run, `growth` changes its sites, and `results` and `models` fetch what it
leaves, in one `download`, which reads large files from each `host_disk`.
Other commands get `access` to it, and `inventory` lists and removes a project's runs. The `console`
shows the nodes' output.
The `user_files` of programs and trackers also come during the run, and before its removal.

A `trial` measures for `gossamer plan`: the links by `link_probe`, and then a run's first steps.

A command that changes a run takes the `run_lock`, and a `census` of what each host holds. When
`host_watch` finds the first host lost, the launcher resumes the run on the others: a *move*.
`fencing` keeps the lost host from continuing the run if it returns. A host that still answers
gives its `replacement` the files that no other host has.
"""
