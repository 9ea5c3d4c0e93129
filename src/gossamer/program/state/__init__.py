"""Lets a run exchange and checkpoint the training state of any user's program.

Training methods compute on flat vectors, and checkpoints hold named tensors, but a program has its
own modules, optimizers and loaders. `models` wraps all that it trains in one module, and
`parameters` copies that module from and to flat vectors. A joining worker also receives the
`optimizer` state and the tensors that change without being averaged (`kept_state`, `ema`).
`user_state` and `generators` belong to one rank, and are never taken from another worker.
"""
