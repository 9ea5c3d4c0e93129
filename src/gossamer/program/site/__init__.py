"""The `Run` of a site: a program's processes, which together are one worker of a distributed run.

Start at `site_run`. Before the run's start, `given` keeps the program's objects, `reservation` gets
the worker index, and `registration` agrees with the other sites, by the messages of `declaring`.
While the site trains, `worker_thread` runs the worker, to which `job` describes the run.
"""
