"""The process of a syncer, the server that merges the workers' updates.

Start with `syncer`; `user_syncer` is the one for programs. `syncer_model` has its share of the
model, and `syncer_saving` saves its merges.
"""
