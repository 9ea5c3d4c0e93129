"""One data order for a run of users' programs, without clock, network or disk.

Each example has one *place* in each epoch: `epoch * examples + n`. `permutation` turns a place into
an index of the dataset. Everything else works on `ranges` of places, so nothing grows with the
examples.

A `division` gives each planned site a shard of each epoch, and says by which of the run's steps a
place is due. A site's `queue` holds its next batches, and derives the run's step from them. Its
`account` says which places it holds, and which are done: trained in a round that was completed.
Checkpoints have that account, so the data goes back whenever the model does.

Without failures a site trains its own shard, and needs nobody. The coordinator's `ledger` hands
out the places that are due, and that no site holds or has done. A round is thus a fixed part of the
data: while a site is away the others do more steps in each round, with newcomers all do fewer
(`shares`), and the run keeps its number of rounds and its learning-rate schedule. *Asynchronous*
sites, the learners of Decoupled DiLoCo, ask for all of their places, so that fast ones do more, and
use shares only without a coordinator. Their places are done as soon as a syncer has merged their
step, and the ledger derives the run's step from the places that all of them have trained.

With a site's own data the places only count steps, and a `cursor` has the position. So they do with
a stream of shards, whose examples have `stream_places`.
"""
