"""Site files: `gossamer prepare` writes one for each machine, and `gossamer start` runs it there.

`preparation` writes each `site_file`. `start` finds its run, with a shared file after `places` has
leased a place. `site_session` then supervises its `site_programs`, for every kind of launch.

`later_runs` names the runs of `--new-run`, and `finished_run` finds a run's end without its
coordinator. `coordinator_results` writes the results beside it.
"""
