"""The mathematics of who averages with whom, and with which weights. Nothing here communicates.

- `topologies`, `graphs`, `matchings`, `groups`, `meetings`: the peers of a round, as pure functions
  of seed, round and members.
- `matrices`, `spectra`, `consensus`: mixing matrices, and how fast they shrink disagreement.
- `merge`: plain and weighted means; `anchored_average`: the mean of learners with unmerged work.
- `fragments`, `schedule`: the parts of a model, and when each is due.
- `subsets`: the tensors that a partial mix takes.

May import `training`, `sharding`, `settings`, `utils` and `errors`.
"""
