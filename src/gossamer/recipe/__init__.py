"""Recipes: TOML files with all settings of a run.

`loading` reads, checks and writes them, and `overrides` applies `--set`. `validation` finds the
mistakes that need the model and the data, and `runtime_support` the settings that a runtime cannot
use. `reference` lists every key. Each settings class stays with the code that reads it, so that a
setting and its effect change together; this package only collects the classes.

May import the runtimes (`sim`, `cluster`) and the layers below them.
"""
