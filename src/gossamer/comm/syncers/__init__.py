"""Workers should not wait for each other, so in Decoupled DiLoCo a server merges their work.

The workers are *learners*, and the server is a *syncer*. It *pulls* (requests) each *fragment* of
the parameters, merges the *answers* that arrive in time, and sends the result as an *update*.

- `messages`: all that learners and syncers send; `letters`: how the runtimes carry it.
- `rule`: the settings that both sides share; `token_budget`: runs that end by a count of tokens.
- `shards`: several syncers that divide the fragments or the learners.
- `learners/`, `serving/`: the two sides.
- `timing/`: when a syncer pulls, and when it stops waiting.
- `updates/`: how the global weights reach a process, also one that has missed merges.
- `storage/`: what a process keeps for that.
- `vectors/`: a merge's passes over long vectors; its arithmetic is in `gossamer.merging`.
- `message_size`: the measurements that size a merge; `codec_costs`: its simulated time.

A syncer's peer id follows those of the planned workers. No worker waits for a syncer at a boundary.
It restarts from its newest checkpoint, and takes the merges since then back from the learners.
After a stop each learner continues from its own newest checkpoint, and each syncer from its newest
merge; a learner that is behind catches up as after a crash.

May import the rest of `comm`, and what that may.
"""
