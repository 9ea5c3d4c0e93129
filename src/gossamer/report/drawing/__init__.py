"""Draws runs: as an HTML page, as pictures, and in a terminal.

- `plots`: the curves, colours and limits that all of these share.
- `page`: the page and its server. Its `figures` and `history_figures` are `bokeh_data`, and `swept`
  finds the settings to plot against.
- `terminal_plot`, `sweep_plot`: losses in a terminal, and a plan's sweep.
- `graph_drawing`, `chrome_trace`: a mixing graph, and timelines for other viewers.
"""
