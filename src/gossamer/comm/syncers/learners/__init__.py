"""The learner's side of the protocol.

- `learner`: what both rules share.
- `default_learner`: the default rule; `link_estimates`: its estimates of the links' speed.
- `paper_learner`: the paper's rule; `background`: the same with encoding beside the steps.
- `merge_watch`: warnings when merges stop; `outage`: the wait for a syncer that is away.
- `buffer_merges`: the merges of buffers, with their syncer's part.
"""
