"""Reproduces the published results of the papers: `gossamer reproduce`.

`catalogue` lists the tables, which are defined in one module for each paper. `findings` has their
common types. `tuned` compares methods that are all tuned alike, `race` repeats their best trials at
equal time, and `results` keeps the runs of both. `goodput` and `bandwidth` simulate the cells of
the tables of Decoupled DiLoCo, with the task of `shapes`.
"""
