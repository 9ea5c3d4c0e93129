"""The syncer's side of the protocol.

- `syncer`: its state, and what both rules share.
- `default_syncer`: the default rule; `overlap`: its loop, in which the fragments' merges overlap.
- `paper_syncer`: the paper's rule.
"""
