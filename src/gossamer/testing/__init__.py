"""Tools for tests of methods, collectives and transports.

- `workers`: simulated workers that run any coroutine.
- `conformance`, `conformance_faults`, `conformance_letters`: the checks that a transport must pass.
- `harness`: the interface of these checks, implemented by `simulated`, `loopback` (gRPC on this
  host) and `namespaced` (gRPC between network namespaces; with `namespaces` and `agent`).

May import both runtimes (`sim`, `cluster`) and the layers below them.
"""

from gossamer.testing.workers import Outcome, RunWorkers, Work, run_workers

__all__ = ["Outcome", "RunWorkers", "Work", "run_workers"]
