"""Keeps a program's learning rates and other hyperparameters right in a run of several sites.

A schedule is written for the *standalone* program (`alone` in the code), but a site takes fewer
steps, may skip or repeat some, and may restart. `loop_rates` therefore keeps the schedulers at the
run's global step, converted by the `schedule_clock` that `program_schedules` chooses. `step_cut`
and `scaled_steps` raise the learning rate to make up for the fewer steps. `hyperparameters` applies
the edits of a program that is resumed.
"""
