"""Training of one model replica, without communication between sites. Start with `engine`.

- `task`: the protocol that a task implements; `settings`, `data_shares`: the recipe's `[train]`.
- `layout`, `replica`: a model's state as flat vectors; `model/`: its parts, buffers and other
  state.
- `engine`: inner steps and evaluation; with `forward_passes`, `generate` and `trial_export`.
- `batched`, `stacked`: the steps of many small replicas in one pass.
- `turn`: steps beside a method's other work; `step_hooks`: how other code follows them.
- `optimizers/`: inner optimizers and their state.
- `scaling/`, `divided_steps`: learning rates and clipping where sites divide the steps or the
  batch.
- `devices`, `device_room`, `batches`, `tensor_kinds`: where tensors lie, and how they are moved.
- `sharding/`: tensors that lie on the ranks of a site.

May import `core` and the layers below it.
"""
