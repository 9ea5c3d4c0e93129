"""Estimates of the time, cost, traffic and memory of a run: `gossamer plan`.

`question` holds the settings. `estimate` simulates a few rounds of each method without numerics and
extrapolates, and `decision` recommends a method. `network_costs` says what distance and a relay
cost. No loss is predicted: `evidence` has published losses, which `scaling` turns into extra
tokens. `start` writes the commands that start a planned run.

May import `recipe`, the runtimes and the layers below them.
"""
