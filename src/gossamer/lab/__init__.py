"""Studies of a run without its machines: simulations in folders, plans, replays and papers' tables.

`runs` is `gm.simulate` and `gm.load`, and `experiments` the same for commands, with comparisons and
tuning. `plan` estimates a run without training. `replay` repeats a real run from its tapes.
`reproduce` has the papers' tables, and `subset_choice` is `gm.choose_subset`.

May import `launch` and the layers below it, but not `cli`.
"""
