"""Whether two processes, or a process and a checkpoint, have the same model.

description   describes a model, and names the first difference between two descriptions
settings      finds what decides a model's function besides its tensors
small_frozen  chooses the frozen parameters that may differ, as they are copied from one site
weights       compares frozen weights up to rounding
"""
