"""The files of a cluster process, on its own disk and at a URL.

`checkpoint` saves and loads states, with `tensor_file`, `sharded_files` for a site's ranks, and
`host_copies` to do so during training. `results` writes the final model and summary. `journal`
records a process's events, `fold` and `totals` make the run's record of them, and `tape` has the
events for a replay, in the order of `turns`. `remote` copies a `home` to its URL
(with `url_store`), and `downloads` shows the progress of the way back. `selection` decides which
files make up a run's model, and `folder_settings` reads a run's settings back. `user_state` and
`state_copies` hold a program's `state=`.

It may import `cluster.net`, `cluster.settings`, `cluster.transport`, `runtime` and the layers
below that.
"""
