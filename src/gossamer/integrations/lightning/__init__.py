"""Makes Lightning's Trainer a worker of a run.

Start at `callback`. `data`, `schedules` and `steps` fit the Trainer to the run, and `checkpoints`
is about what it saves. `weights` and `finetuning` follow Lightning's callbacks that change the
model.
"""
