"""Sites that fail, join or differ in speed should still train on each example once per epoch.

This package keeps one data order for all sites that run a user's training loop. It uses no clock,
network or disk.

Each example has one *position* in each epoch, `epoch * examples + n`; identifiers call positions
`places`. `permutation` turns a position into an index of the dataset. Everything else works on
`ranges` of positions, so no state grows with the dataset.

A `division` gives each planned site a shard of each epoch, and says by which global step (the step
count of the whole run) a position is *due* to be trained. A site's `queue` holds its next batches,
and derives the global step from them. Its `account` records which positions it *holds* (has been
granted), and which are *done* (trained in a completed round). Checkpoints include the account, so
the data is rolled back whenever the model is.

Without failures a site trains its own shard, and needs no other process. The coordinator's `ledger`
grants the positions that are due, and that no site holds or has done. A round is thus a fixed part
of the data: while a site is away the others do more steps per round, with added sites all do fewer
(`division.share`), and the run keeps its number of rounds and its learning-rate schedule.

*Asynchronous* sites, the learners of Decoupled DiLoCo, request all of their positions, so that fast
sites do more; they use shares only while the coordinator is unreachable. Their positions are done
as soon as a syncer has merged their step, and the ledger derives the global step from the positions
that all of them have trained.

If each site has its own dataset, positions only count steps, and a `cursor` records how far the
site has read. They also only count steps with a sharded stream, whose examples are numbered by
`stream_places`.
"""
