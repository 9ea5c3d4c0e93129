"""The paper's rule: one merge at a time, whose update is due a fixed number of steps later.

- `learner`: Algorithm 1, also with encoding beside the steps.
- `syncer`: Algorithm 2, in `merge`; `quorum`: its waits, and the rule of the grace window.
"""
