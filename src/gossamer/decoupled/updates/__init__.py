"""How the global weights get from a syncer to the learners, and back after a failure.

- `downlink`: a merge's update under a codec; `fragment_record`: a learner's state of a fragment.
- `recovery`: the updates that a process has missed.
"""
