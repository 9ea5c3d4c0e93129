"""What the launcher does on a host: the `agent` calls these modules' functions for it.

Their arguments and results are JSON, and they report failures as `OSError`.
"""
