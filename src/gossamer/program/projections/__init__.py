"""Keeps merged weights within a program's bounds: its clamps, renormalisations or pruning.

Start at `bounds`, which has the interface and a program's `project=`. Without that, `search` finds
the loop's own projection, in the operations that `trace` records. `pruning` holds the zeros that
neither repeats. Under DeepSpeed see also `zero.projection`.
"""
