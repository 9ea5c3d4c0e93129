"""Keeps a program's learning rates and other hyperparameters right in a run of several sites.

A schedule is written for the *standalone* program (`alone` in the code), but a site takes fewer
steps, may skip or repeat some, and may restart. `loop_rates` therefore keeps the schedulers at the
run's global step, converted by the `ScheduleClock` (`lengths`) that `program_schedules` chooses.
The run's `StepPlan` compares its steps and batch with the program's, and `loop_scaling` and
`scaled_steps` scale the learning rate by that. `hyperparameters` applies the edits of a program
that is resumed. `metric_agreement` gives a scheduler the same metric at all sites.
"""
