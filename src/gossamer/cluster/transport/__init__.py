"""Messages and letters between the processes of a run.

`endpoint` has `GrpcTransport`, which the rest of the cluster runtime uses. A message is one gRPC
`stream` with the frames of `wire`. `sender` and `receiver` are its two ends, which see to retries,
withdrawal and verdict; `inbox` and `letters` keep what has arrived. Its payload takes one of two
ways (`growth`), each with a writer and a reader:

    chunked     in the stream itself
    pushed      beside it, on the `data_path`

The data path runs in threads, with the frames of `blocks`. A process has two `ends`: its `pusher`
keeps a `pool` of connections to each peer, as many as `growth` finds, and its port reads blocks
into `arrivals`. In a site each rank has such ends (`ranks`), and rank 0 directs them (`site_path`).

`route` holds what is known of one peer, `pacing` limits rates and detects stalls, `limits` bounds
memory, and `copier` moves payloads between a device and host memory. docs/glossary.md defines
segment, chunk, range, piece and block.

It may import `cluster.net`, `runtime` and the layers below that.
"""
