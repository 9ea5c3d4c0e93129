"""Starts and supervises all processes of a cluster run: `gossamer launch`.

What is started (`programs`: a recipe's worker, a syncer, a user's program) is separate from where
it runs (`resources`: this machine, or Ray through `ray_backend`). `supervisor` restarts processes
that die, and `reaper` leaves no process of a user's program behind. `session` joins these with a
coordinator; `recipe_session` and `program_session` are its two kinds. The latter shows
the programs' `site_lines`, and a console leaves out their `repeats`.

Between machines, `preparation` writes a `site_file` for each, and there `site_session` supervises
its `site_programs`: `gossamer prepare` and `gossamer start`. With a file that all machines share,
`places` first leases one of the run's places. `slurm` signals the tasks of `srun`.

May import `report`, `deployment`, `recipe` and the layers below them.
"""
