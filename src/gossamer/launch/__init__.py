"""Starts and supervises the processes of a cluster run.

Every launch is a `prepare` of site files and a `start` of each, which `sites` has. `local` does
both on this machine or on Ray, and `ssh` on the hosts of `--hosts`. All supervise with `processes`,
and end with `results` and their `summary`.

`program_method` and `program_recipe` make the settings of a run without a recipe, and `attached` is
the hook of `--attach`. `fetching` exports the model of a run on other machines, and `rollback`
takes back a run whose coordinator is not running.
"""
