"""The engines that present a user's loop to the worker as a replica.

Only the user's thread touches the model: the network thread asks it for steps or state through
`handoff`. `turns` and `closure` extend `engine`.
"""

from gossamer.migrations.modules import former_names

__getattr__ = former_names(__name__)
