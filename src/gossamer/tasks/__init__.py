"""The built-in tasks: a model, a loss and data for each kind of the recipe's `[task]` section.

`registry` finds a kind's settings class by name. That class (see `settings`) builds the task and
lists the files whose contents all processes of a cluster run must share. The tasks are in `text`,
`causal_lm`, `images`, `convex` and `toy`, their networks in `models/`, and their data readers in
`data/`. With `site_data` each site reads data of its own.

May import `training` and the layers below it.
"""
