"""`gossamer plan` and its subcommands; `lab.plan` makes the estimates.

Start at `command`, which has the options and chooses the form of the plan: the full one with its
`answer` and its lines on the `network`, the `short` one, or that which is `measured` on the hosts.
`bandwidth`, `goodput` and `rounds` are subcommands. `plan time` is a comparison: see `cli.compare`.
"""
