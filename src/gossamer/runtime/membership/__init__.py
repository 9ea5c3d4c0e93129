"""The coordinator's decisions: who takes part in which round, and where a joiner gets its state.

Start at `state_machine`. Its `Membership` has no clock, network or disk, and both runtimes host it.

- `spec`, `settings`: the run's constants. `protocol`: the messages, with `sent_events` and
  `fingerprints` for some of their fields.
- `records`, `member_log`: what is known of each process, and the members of each round;
  `persistence`: their stored form.
- `donors`, `ownership`: who gives a joiner its state, and which syncer merges a fragment.
- `eviction`, `stops`, `absence`: who has to leave, who leaves in order, and who stays away.
- `checkpoint_plan`, `lineage`, `resuming`, `rollback`: the rounds to save, keep and go back to.
- `views`, `troubles`: what processes and users are shown; `exchanges`: a run that has split.

It imports nothing of a worker, such as `context` or `transfer`.
"""
