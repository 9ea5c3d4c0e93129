"""The syncer's side of the protocol.

- `syncer`: its state and its merges.
- `overlap`: its loop under the default rule, in which the merges of fragments overlap.
"""
