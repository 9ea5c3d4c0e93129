"""Workers should not wait for each other, so in Decoupled DiLoCo a server merges their work.

The workers are *learners*, and the server is a *syncer*. It *pulls* (requests) each *fragment* of
the parameters, merges the *answers* that arrive in time, and sends the result as an *update*.

- `messages`: all that learners and syncers send; `letters`: how the runtimes carry it.
- `learner`, `syncer`: the two sides of Decoupled DiLoCo, with their common `rule`.
- The default rule: `default_learner`, with a `fragment_record` for each fragment; `merge_policy`,
  which decides when a syncer pulls and stops waiting, and `overlap`, which carries that out.
- The paper's rule: `paper_learner` and `background`; `quorum` for the syncer.
- `reports`: what a syncer knows of its learners; `merge_watch`: warnings when merges stop.
- `outage`: how a learner that has no data left waits for a syncer that is away.
- `block_merge`: the mean of the answers; `downlink`: updates under a codec.
- `outer_step`: a merge's step on the weights; `buffer_merges`: the same for buffers.
- `shards`: several syncers that divide the fragments or the learners.
- `share`: the part of the model that one syncer process holds.
- `token_budget`: runs that end after a number of tokens.

A syncer's peer id follows those of the planned workers. No worker waits for a syncer at a boundary.
It restarts from its newest checkpoint, and takes the merges since then back from the learners.
After a stop each learner continues from its own newest checkpoint, and each syncer from its newest
merge; a learner that is behind catches up as after a crash.

May import the rest of `comm`, and what that may.
"""
