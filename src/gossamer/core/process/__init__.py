"""This process as the operating system sees it.

- `cgroups`: its limits on memory and CPU time; `cores`: its threads for arithmetic.
- `signals`, `loader_signals`, `exit_codes`: how it and its data loaders end.
- `heartbeat`: the signs that long work advances.
- `gc_tuning`, `finalizer_thread`: garbage collection; `grpc_environment`: what gRPC must find.

`import gossamer` and the command import some of these, so only `cores` imports PyTorch.
"""
