"""The time that a step of the program would take alone, for the run's verdict.

Start with `step_timer`. `batch_trial` times the model on a larger batch, `scratch` keeps such
trials from leaving a trace, and `core_use` finds the waits for a core, which are left out.
"""
