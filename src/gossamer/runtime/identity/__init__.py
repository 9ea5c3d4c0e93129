"""Whether two processes, or a process and a checkpoint, have the same model.

`description` describes a model, names the first difference between two descriptions, and chooses
the frozen parameters that may differ. `settings` finds what decides a model's function besides its
tensors, and `weights` compares frozen weights up to rounding.
"""
