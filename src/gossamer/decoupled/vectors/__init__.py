"""The passes of a merge over long vectors: in blocks, in threads and on a site's ranks.

- `answers`: a learner's answer and its update, in a dense merge; `block_merge`: the syncer's mean.
- `partial_merge`: the same for partial merges; `tile_batches`: which batch and rank has which tile.
- `device_check`: whether a device gets the host's bits from an update.
"""
