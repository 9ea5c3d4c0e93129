"""Estimates of the time, cost, traffic and memory of a run: `gossamer plan`.

- `question`: the settings, with their `model`, `hardware` and `links`; `sweep` varies one of them.
- `estimate`: simulates a few rounds of a method without numerics, and extrapolates. Start here. Its
  parts are `needs` (memory and disk), `syncer`, `transfers` (whole weights) and `rank_costs`.
- `evidence`: published losses, scaled to the planned run and turned into extra tokens. A short run
  of the default method takes those from `runtime.performance.epoch_factor`.
- `decision`: each method's best settings, and the recommended method; `start` writes its commands.
- `by_steps`: the short plan, of the default method alone; `measured` makes it from a trial.
  `data_parallel` times its rivals, and `fewer_sites` tries subsets of the sites.
- `network_costs`: what distance and a relay cost; `round_complexity`: rounds in convex theory.
"""
