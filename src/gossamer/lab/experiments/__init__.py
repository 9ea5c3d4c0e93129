"""Runs simulations in folders: one run, a comparison, or a search for the best settings.

`single` simulates one run. `runner` simulates the entries of a comparison in turn, in parallel
processes or as Ray tasks, with identical results. `tuning` is a comparison in the folder `tries`.
`pool` computes the cells of a table in several processes, and `demo` has the rows of
`gossamer demo`.
"""
