"""Run folders, and the tables, figures and progress displays that are made from them.

- `run_folder`, `comparison`: write and read the folders; `exporting`: a run's model from its
  folder; `model_folder`: the `model/` that a launcher may replace.
- `reading`: every kind of folder as one `Record`; `drawing`: the page and the plots of such
  records.
- `outcomes`, `over_seeds`, `bill`: the results of runs, their means, and the cost of one over SSH.
- `tables`, `site_tables`, `pair_rates`, `event_lines`: runs, sites, links and events as text.
- `progress`, `cluster_view`: a run while it trains.

May import `recipe` and the layers below it. The runtimes never import this package.
"""
