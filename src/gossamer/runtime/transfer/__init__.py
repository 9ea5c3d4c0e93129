"""Transfers of whole models: at a run's start, to a joiner, at the end, and to the user.

- `fetch`: asking a peer for weights, and serving them; `pieces`: those that do not change.
- `files`: stored weights, by their checksums, from running sites or hosts' disks.
- `final_weights`, `final_average`: the learners' last updates, and the replicas' last average.
- `best_model`, `final_ema`, `held_zeros`: what programs share at the end; by `final_tensors`,
  `fetched_mean` and `final_group`.

May import `decoupled`, `comm` and the layers below; never a method or runtime.
"""
