"""The update guard: a worker drops an outlier of its own before anything is mixed.

`updates` measures and undoes what training has done, below every method. `judge` decides, from the
worker's `history` and from what its `peers` report. `divergence` watches the training loss,
`trial` tells new data from a fault, and `alarms` puts the events into words.

May import the rest of `runtime` and the layers below it.
"""
