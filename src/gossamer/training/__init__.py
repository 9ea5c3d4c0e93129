"""Training of one model replica, without communication.

- `task`: the protocol that a task implements; `settings`: the recipe's `[train]` section.
- `layout`, `buffers`, `replica`: a model's state as flat vectors.
- `blocks`, `decoder`: the parts of a model, found from its layout.
- `engine`: inner steps and evaluation; `batched`: the same for many replicas in one pass.
- `step_watcher`: how a real run times an engine's steps; `closures`: for optimizers' hooks.
- `optimizers`, `devices`, `batches`, `generate`: inner optimizers, devices, batches, text sampling.

May import `errors`, `stored`, `utils`, `settings` and `tracking`.
"""
