"""The cluster runtime: workers are processes that communicate by gRPC, with mutual TLS.

Its parts in layers, each of which imports only those before it:

1. `net`: addresses, certificates and gRPC channels. `changes`: what a resumed run may change.
   `outcome`: how a process tells `gossamer start` of its end. `signal_relay`: how signals reach it.
   `site_name`: what people call its machine.
2. `settings`, `transport`: a recipe's `[cluster]`; messages and letters between processes.
3. `storage`: checkpoints, results and event tapes.
4. `coordinator`: the server around the membership, and its client.
5. `job`, `probe`, `environment`, `export`: what is run, checks of a link, devices, final models.
6. `process`: worker and syncer processes.

May import `runtime` and the layers below it; never `sim`.
"""
