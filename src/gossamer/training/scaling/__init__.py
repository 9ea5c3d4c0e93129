"""What makes up for a run's fewer steps and smaller batches, in recipes and programs alike.

- `step_plan`: the run's steps and batch, beside those of its program alone.
- `step_factor`: the factor on the learning rate; `rate_limits`: the rates that bound it.
- `whole_batch`: clipping and counts of tokens as with the whole batch.

Start with the formula in `step_factor`. A recipe's steps apply these in `training.divided_steps`.
"""
