"""What a process keeps of the global weights, besides the weights themselves.

- `update_log`: its recent updates, on its disk.
- `pending_weights`: the fragments that a new syncer merges before it has their weights.
- `share`: the part of the model that one syncer holds.
"""
