"""Lets a training method, which runs in the network thread, drive the user's own training loop.

Only the user's thread touches the model: the network thread asks it for steps or state through
`handoff`. `engine` serves these requests. `turns` extends it for methods that communicate during
training, and `closure` for methods that replace `optimizer.step()`.
"""

from gossamer.migrations.modules import former_names

__getattr__ = former_names(__name__)
