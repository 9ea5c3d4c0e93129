"""The default rule: merges overlap, and take as long as their transfers.

- `learner`: a site's side; with `outage` for a syncer that is away.
- `syncer`: the syncer's side, in which `merge` reads from the pull to the update.
- `merge_policy`: when it pulls, and when it stops waiting; `pulls` carries that out, and
  `catch_up` knows the learners that have missed updates.
- `message_size`: the measurements that size and pace a merge.
- `takeover`: what a fragment's new owner needs.
- `freezing`: brings layers that are frozen in mid-run to rest; `buffer_merges`: merges buffers.
"""
