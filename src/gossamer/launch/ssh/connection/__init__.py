"""The launcher's connection to a host.

Start at `node`, the handle on one detached `gossamer start`. It controls that through a `login`,
which begins with a `python_search`, and at whose other end the package `host` answers. Files move
by `transfer`.
"""
