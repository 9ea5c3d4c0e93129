"""The way home of what a run over SSH leaves on its hosts.

Start at `download`, which copies files from any host that answers. `results` tells how the nodes
have ended and fetches their records, `models` the newest model and the best round, and
`user_files` what programs and trackers write. The hosts' side is in `host.file_lists` and
`host.pieces`.
"""
