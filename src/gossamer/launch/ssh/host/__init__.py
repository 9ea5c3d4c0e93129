"""What the launcher does on a host: the `agent` calls these modules' functions for it.

A host may lack Gossamer, so each login sends this package's source (see `loader`). It therefore
imports only itself and the standard library. The functions' arguments and results are JSON, and
they report failures as `OSError`.

Only the modules of this one folder are sent. Those that also run as programs keep their paths, as
the processes of a running run may name them. Start at `folders`, which shows where things are on a
host, and at `processes`, which starts a node.
"""
