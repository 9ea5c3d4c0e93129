"""Communication of methods with syncers: servers that merge what learners send in time.

- `letters`: messages that belong to no round, and of which only the newest counts.
- `learner`, `syncer`: the two sides of Decoupled DiLoCo's letters, with their `notes` and `rule`.
- `default_learner`: the learner of the default rule; `paper_learner`, `background`: the paper's.
- `overlap`: when a merge stops waiting, and whom it asks; `quorum`, `reports`: by the paper's rule.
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
