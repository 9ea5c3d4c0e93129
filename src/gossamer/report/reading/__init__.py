"""Reads runs for reports: from their folders, their journals or their coordinator.

`records` gives every kind of folder one form, a `Record`; start there. `journals` folds what the
processes of a real run have written, and `delivered` finds the evaluation of the model that it has
delivered. `history` has what its coordinator keeps, and `time_left` the progress of a watched run.
"""
