"""The coordinator's answers to the requests that it gets.

Start with `service`, which passes each request on once `callers` has checked its certificate:
`joining`, `length` and `reports` answer processes, and `control` a user's commands. `pooling` and
`scheduler_metrics` combine the values of several sites.
"""
