"""Measurements of a run's replicas: their loss, their disagreement, and the weight of their data.

- `replicas`, `settings`: what is measured at a boundary, and the recipe's `[measure]` section.
- `pooled`: one held-out result from those of all sites; `rising_loss`: warnings about a loss.
- `consensus`: distances between replicas; `sensitivity`: the blocks of a model that cause them.
- `site_shares`, `data_balance`: each site's share of the samples, and the warning about it.

A run's speed and costs are in `runtime.performance`.
"""
