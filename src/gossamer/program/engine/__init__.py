"""Lets a training method, which runs in the network thread, drive the user's own training loop.

An engine is built once, when the run starts, from an immutable `EngineSetup` (`setup`). Each of its
objects belongs to one thread:

- The *network thread*, on rank 0 only, has the `EngineProxy` (`proxy`). It turns the method's calls
  into requests (`ranks.commands`). Calls that block run in helper threads, which it awaits.
- The *user's thread*, on each rank, has the model, the optimizers and the `UserEngine` (`engine`)
  with its parts: `inbox` receives the requests, `weight_sync` copies between model and flat vector,
  and `queries` answers those that need no step. Clamps, zeros, EMAs and the checks of writes are
  its `WeightObserver`s (`state.observer`).
- Both use the `Handoff` (`handoff`), which carries requests and answers. The `Replica` changes
  hands with them: it is the user's thread's from a request until its answer. Both also write
  the `Turn` under way, whose limit the method lowers, and the site's `Position` in the data.

`turns` extends both sides for methods that communicate during training, and `closure` for methods
that replace `optimizer.step()`.
"""
