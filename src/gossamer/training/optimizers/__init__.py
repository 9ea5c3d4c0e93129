"""Inner optimizers: a recipe's own, and the state of any.

- `inner`: the optimizer of one replica, on its flat vector.
- `state`: all that an optimizer has learnt; `plain_values`: its form in files, without pickles.
- `weight_points`: its copies of the weights, which move when a method moves those.
"""
