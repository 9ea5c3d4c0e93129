"""A program's learning rates and other hyperparameters.

`loop_rates` keeps the schedulers at the run's position, by the `schedule_clock` that
`program_schedules` chooses. `hyperparameters` applies the edits of a program that is resumed.
"""
