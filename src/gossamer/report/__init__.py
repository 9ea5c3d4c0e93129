"""Run folders, and the tables, figures and progress displays that are made from them.

`run_folder` and `comparison` write and read the folders. `records` reads every kind of folder (run,
comparison, worker) into one `Record`, from which `tables`, `figures`, `page` and `chrome_trace` are
made; `pair_rates` has the rates between processes, and `delivered` the chosen model's evaluation.
`progress` and `cluster_view` show a run while it trains.

May import `recipe` and the layers below it. The runtimes never import this package.
"""
