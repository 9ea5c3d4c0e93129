"""Measurements of a run's replicas: their loss, and how much they disagree.

- `replicas`, `settings`: what is measured at a boundary, and the recipe's `[measure]` section.
- `pooled`: one held-out result from those of all sites.
- `consensus`, `divergence`: distances between parameters (L2) and predictions (Jensen-Shannon).
- `sampled_divergence`: an estimate of the latter that takes few bytes.
- `sensitivity`: the blocks of a model that cause the disagreement.
- `overshoot`: the warning for a run that ends well above its lowest loss.
- `site_shares`: each site's share of the samples, and the weight of its data.
- `verdict`, `costs`, `causes`: what a run has bought, the sums behind that, and what cost most.
- `alone`, `pauses`: the time on one site, and the work between a loop's steps.
- `pace`: the time that is left.
- `recent_loss`: the training loss that progress lines show.
- `epoch_factor`: the further epochs that one machine's loss takes.
- `remedies`: what helps against each cause.
- `round_complexity`: the rounds that convex methods need in theory.

May import `mixing`, `training` and the layers below them; never `comm`.
"""
