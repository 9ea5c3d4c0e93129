"""Estimates of the time, cost, traffic and memory of a run: `gossamer plan`.

`question` holds the settings. `estimate` simulates a few rounds of each method without numerics and
extrapolates, `search` finds its best inner steps and codec, and `decision` recommends a method.
`rank_costs` has a rank's measured costs. `network_costs` says what distance and a relay cost.
`evidence` scales published losses to the planned run, and `scaling` turns them into extra tokens.
A short run of the default method takes those from `runtime.performance.epoch_factor`. `by_steps` is
the short plan, `data_parallel` times its rivals, and `fewer_sites` tries subsets of the sites.
`measured` makes it from a trial on the hosts. `transfers` times whole weights, and `launch_times`
the start and the download over SSH. `start` writes the commands that start a planned run.

May import `recipe`, the runtimes and the layers below them.
"""
