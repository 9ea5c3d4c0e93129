"""What a process tells the coordinator and its user while it trains.

Start with `reporter`, a worker's progress. Reports also carry the `logged` values, the `versions`,
and the update norms that the others read by `norm_board`. `peer_logs` tells of slow peers and
links, and `wasted_work` warns of training that adds nothing.
"""
