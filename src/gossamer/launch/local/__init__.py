"""`gossamer launch` without `--hosts`: all sites of a run on this machine, or on Ray's nodes.

Start at `launcher`. `local_sites` are its site files, and `resources` its machines. `program_run`
and `recipe_run` plan the two kinds of run, and each has its kind of `record`. `resuming` finds
the round to go on from, `measurer` evaluates a recipe's models, and `console` shows the events.
"""
