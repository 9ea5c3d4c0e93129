"""How gossip adapts to links that are too slow for whole models.

Where all links are slow, a round averages only a slice of the model:

- `link_fit`: probes the links, and chooses; `slice_sizes`: its rules, which the planner shares.
- `slice_average`: such a round.

Where only some are, the others do not wait for them:

- `news`: what workers learn of each other's speeds; `stragglers`: the exchanges and steps for that.
"""
