"""The syncer's side of the protocol.

- `syncer`: its state, and what both rules share.
- `default_syncer`: the default rule; `overlap`: its loop, in which the fragments' merges overlap.
- `buffer_pulls`: the turns that large buffers take on the links, under that rule.
- `paper_syncer`: the paper's rule.
"""
