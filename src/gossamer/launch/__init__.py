"""Starts and supervises the processes of a cluster run.

Every launch is a `prepare` of site files and a `start` of each, which `sites` has. `local` does
both on this machine or on Ray, and `ssh` on the hosts of `--hosts`. All supervise with `processes`,
and end with `results`.
"""
