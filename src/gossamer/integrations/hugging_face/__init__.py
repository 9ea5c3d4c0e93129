"""Makes Hugging Face's Trainer, and those that are built on it, a worker of a run.

Start at `callback`, which `attach` adds to an unedited program. `batch`, `schedules` and `steps`
fit the Trainer to the run, and `rollouts` does that for TRL. `output_folder` and `best_checkpoint`
are about what it saves.
"""
