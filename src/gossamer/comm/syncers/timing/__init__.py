"""When a syncer pulls a fragment, and how long it waits for the answers.

- `reports`: what a syncer knows of its learners.
- `merge_policy`: the default rule.
- `catch_up`: the learners that have missed updates.
- `quorum`: the paper's rule.
"""
