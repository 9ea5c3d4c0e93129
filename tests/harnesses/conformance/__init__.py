"""The checks that a transport must pass.

- `checks`, `faults`, `letters`: the checks.
- `harness`: their interface, implemented by `simulated`, `loopback` (gRPC on this host) and
  `namespaced` (gRPC between network namespaces, with `agent`).
"""
