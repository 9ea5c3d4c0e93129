"""The mathematics of who averages with whom, and with which weights. Nothing here communicates.

- `topologies`, `matchings`: the peers of a round, as pure functions of seed, round and members.
- `graphs`: their weights and mixing matrices; `spectra`: how fast these shrink disagreement.
- `merge`: plain and weighted means; `data_weights`: the weights of sites with their own data.
- `fragments`: the parts of a model that are mixed, and when each is due.

Imports nothing else of `comm`.
"""
