"""Saves a program's model, and follows what the program does to it after its loop.

`saving` writes the model's files. `after_loop` then watches the model until the program's exit, by
its `held_weights`, and `revision` saves the weights that the program chooses instead.
`finished_runs` keeps the process from joining the same run with another model.
"""
