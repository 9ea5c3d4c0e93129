"""Lets a run exchange and checkpoint the training state of any user's program.

Training methods compute on flat vectors, and checkpoints hold named tensors, but a program has its
own modules, optimizers and loaders. `models` wraps all that it trains in one module, and
`parameters` copies that module from and to flat vectors. A joining worker also receives the
`optimizer` state and the tensors that change without being averaged (`kept_state`, `ema`).
`user_state` belongs to one rank, and is never taken from another worker.

`observer` is the interface of what follows the loop's steps and merges, such as `batch_norm`,
`own_buffers`, `frozen_layers` and `write_checks`.
"""
