"""The thread that ends a program at `signals`, and at the `hangs` that `heartbeats` show."""

from gossamer.migrations.modules import former_names

__getattr__ = former_names(__name__)
