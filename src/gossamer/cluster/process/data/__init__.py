"""A program's place in the run's data order (`gossamer.runtime.order`).

Start with `position`, which links the loop's thread to the network's. `claims` gets the data from
the coordinator, and `data_order` is the worker's part at its start, its boundaries and its end.
"""
