"""Messages and letters between processes, as far as both runtimes share the code.

`transport` has the rules that each runtime's transport keeps; start there. `mailbox` and
`letterbox` hold what has been received, and `patience` decides how long a worker waits for a slow
peer.
"""
