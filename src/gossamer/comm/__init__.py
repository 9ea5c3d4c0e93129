"""What a method uses to communicate: its context, and the averages and mixes built on it.

- `context`: the interface `Context`, where to start; with `traffic`, `tasks` and `ledger`.
- `collectives`: averages over a group, on `all_reduce/` and `delivery`; `common`, `buffers` and
  `sparse_average` build on them, and `outer_step` has what DiLoCo does before and after one.
- `pairs`, `neighbours`, `meetings`, `push`: gossip, which conserves the sum over all workers
  whatever fails; `reuse` keeps its memory, and `slow_links/` adapts it to the links.
- `mixing/`: the mathematics of peers, weights and fragments.
- `coding`, `shown`, `checks`: encoding of payloads, and checks of what is sent and received;
  `codec/`: their bytes.
- `predictions`, `divergence`: the distance between the workers' predictions.
- `state`, `manifest`: a method's state, for checkpoints and joiners; `transfers`: the progress of
  long transfers.

May import `outer`, `training` and the layers below; never a method or runtime.
"""
