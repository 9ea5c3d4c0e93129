"""What the sites of a run must have in common, and how the coordinator settles it.

`run_settings` are given to programs and syncers. `declarations` fix the batches and the length,
`site_sizes` the shares of own data, and `step_offsets` the steps after a change of H. `programs`
compares the code that the sites run.
"""
