"""What a method uses to communicate: its context, and the averages and mixes built on it.

- `context`: the interface `Context`; with `tags`, `traffic`, `tasks` and `ledger`.
- `collectives`: averages over a group; with `segments`, `agreement`, `delivery`, `common`,
  `buffers`, `predictions` and `sparse_average`.
- `pairs`, `neighbours`, `meetings`, `push`: gossip, which conserves the sum over all workers
  whatever fails; `news` spreads the workers' speeds, and `slow_links` spares a straggler's peers.
- `outer_step`: the outer gradient before an average, and the step after it.
- `coding`, `shown`, `checks`: encoding of payloads, and checks of what is received.
- `state`, `manifest`, `rounding`: a method's state, for checkpoints and joiners.

May import `measure`, `codec`, `mixing`, `outer`, `training` and the layers below; never a method
or runtime.
"""
