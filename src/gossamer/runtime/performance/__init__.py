"""How fast a run goes, what holds it back, and what would help.

- `costs`, `workload`, `goodput`: the sums that both runtimes keep, and the useful share of the
  time.
- `verdict`: what a run has trained and what that took. Start here.
- `pace`: the time that is left; `alone`: the time on one site; `epoch_factor`: the further epochs
  that one machine's loss takes.
- `bottlenecks`: the warnings during a run. `causes` has the table of what holds runs back and what
  helps, and `remedies` computes the settings that fit a link.

The coordinator's messages carry some of these records, so nothing here imports `membership`.
"""
