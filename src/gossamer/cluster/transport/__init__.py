"""Messages and letters between the processes of a run, over gRPC.

`endpoint` has `GrpcTransport`, which the rest of the cluster runtime uses. `wire` turns a payload
into bytes. `sender` and `receiver` are the two ends of one stream; `inbox` and `letters` keep what
has arrived. `route` holds the connections to one peer, `pacing` limits rates and detects stalls,
`throughput` measures the rate achieved, `limits` bounds memory, and `copier` moves payloads between
a device and host memory.

Large payloads leave gRPC for the `data_path`. `pieces` has its formats, and `lender` and `fetcher`
are its `ends`. In a site each rank has such ends (`ranks`), and the first directs them all
(`site_path`).

It may import `cluster.net`, `runtime` and the layers below that.
"""
