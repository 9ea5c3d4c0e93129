"""The coordinator's decisions: who takes part in which round, and where a joiner gets its state.

`state_machine` has `Membership`, which has no clock, network or disk; the simulator and the cluster
runtime both host it. `records` holds what is known of each process, and `member_log` the members of
each round. `eviction` and `drain` decide who has to leave, and `exchanges` detects a run that has
split. `protocol` has the messages, `fingerprints` what these tell of examples, `views` what
processes and users are shown, `pair_selection` which pairs' rates fit into a message, `spec` and
`settings` the run's constants, and `persistence` the stored form.

It may import `comm` and the layers below that, but not `methods` or `runtime`.
"""
