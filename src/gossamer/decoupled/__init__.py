"""Workers should not wait for each other, so in Decoupled DiLoCo a server merges their work.

The workers are *learners*, and the server is a *syncer*. It *pulls* (requests) each *fragment* of
the parameters, merges the *answers* that arrive in time, and sends the result as an *update*.

- `merging/`: the default rule's arithmetic and decisions, without any message.
- `default/`, `paper/`: the learner and the syncer under each of the two rules.

Both rules use what lies beside those:

- `messages`: all that learners and syncers send; `letters`: how the runtimes carry it.
- `rule`: the settings of both sides; `token_budget`: runs that end by a count of tokens.
- `learner`: a learner's state; `work_account`: what became of its steps; `anchored_average`: the
  model that several learners' states make.
- `syncer`: a syncer's state, weights and mean of dense answers; `reports`: what it knows of its
  learners; `restoring`: its way to lost weights.
- `shards`: several syncers that divide the fragments or the learners, and a learner's routes.
- `updates/`: how the global weights reach a process, also one that has missed merges.
- `storage/`: what a process keeps for that.
- `vectors/`: a merge's passes over long vectors; `costs`, `codec_costs`: their simulated time.

A syncer's peer id follows those of the planned workers. No worker waits for a syncer at a boundary.
It restarts from its newest checkpoint, and takes the merges since then back from the learners.
After a stop each learner continues from its own newest checkpoint, and each syncer from its newest
merge; a learner that is behind catches up as after a crash.

May import `comm`, and what that may.
"""
