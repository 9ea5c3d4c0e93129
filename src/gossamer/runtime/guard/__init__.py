"""The update guard: a worker drops an outlier of its own before anything is mixed.

`updates` measures and undoes what training has done, below every method. `judge` decides, from the
`history` of the worker and of its peers. `divergence` watches the training loss, and `alarms` puts
the events into words.
"""
