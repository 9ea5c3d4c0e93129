"""The processes of one machine or node: their command lines, starts, restarts and output.

`programs` says what is started, and `child` or `ray_backend` starts it. `supervisor` restarts what
dies, and `reaper` leaves no process of a user's program behind. `rank_launchers` knows torchrun
and its like. `tracebacks` and `repeats` keep a console from showing the same thing twice.
"""
