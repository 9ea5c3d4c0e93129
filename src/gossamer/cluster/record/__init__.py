"""What a process writes down about its run, and the reading of it.

`journal` has a process's events, and `fold` makes the run's record of those of all processes.
`tape` has what a replay needs. `folder_settings` reads a run's settings back from these files.
"""
