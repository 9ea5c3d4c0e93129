"""A worker's way from its last round to the delivered model.

Start with `ending`, which has the steps in their order; `final_exchanges` has the sites' waits for
each other, and `delivery` hands the model to the coordinator. The rest are other ways to end:
`early_ending` before the planned round, `late_sites` for a site that has missed the training,
`stranding` without a coordinator, and `offers` for the resume that reopens a last round.

The model's files are in `cluster.model`.
"""
